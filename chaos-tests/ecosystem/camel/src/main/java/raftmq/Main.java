package raftmq;

import java.nio.charset.StandardCharsets;
import java.util.List;
import org.apache.camel.ExchangePattern;
import org.apache.camel.builder.RouteBuilder;
import org.apache.camel.impl.DefaultCamelContext;

/**
 * A Camel application that sends requests and prints the replies. The argument is the name server
 * address.
 *
 * <p>Camel starts the consumer of the reply topic with the first request, in a new consumer group,
 * so the first reply can be stored before that consumer has chosen its start position.
 */
public class Main {
    public static void main(String[] arguments) throws Exception {
        var server = "namesrvAddr=" + arguments[0];
        var context = new DefaultCamelContext();
        context.addRoutes(new RouteBuilder() {
            @Override
            public void configure() {
                // Camel matches a reply to its request by the message key.
                from("rocketmq:requests?consumerGroup=responder&" + server)
                        .process(exchange -> {
                            var message = exchange.getIn();
                            message.setBody(message.getBody(String.class).toUpperCase());
                            message.setHeader("CamelRockerMQOverrideMessageKey",
                                    message.getHeader("CamelRockerMQKey"));
                        })
                        .to(ExchangePattern.InOnly,
                                "rocketmq:replies?producerGroup=responder&waitForSendResult=true&" + server);
                from("direct:request")
                        .to(ExchangePattern.InOut, "rocketmq:requests?producerGroup=requester&replyToTopic=replies"
                                + "&replyToConsumerGroup=requester&requestTimeoutMillis=60000&" + server);
            }
        });
        context.start();
        var template = context.createProducerTemplate();
        for (var request : List.of("one", "two", "three")) {
            var reply = template.requestBody("direct:request", request, byte[].class);
            System.out.println("reply: " + new String(reply, StandardCharsets.UTF_8));
        }
    }
}
