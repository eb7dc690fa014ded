package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;

/** Prints the messages of the topic "demo" until it is stopped. */
public class Consumer {
    public static void main(String[] args) throws Exception {
        var endpoint = System.getenv().getOrDefault("RAFTMQ_ENDPOINT", "127.0.0.1:8081");
        var configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).build();

        try (var consumer = ClientServiceProvider.loadService().newPushConsumerBuilder()
                .setClientConfiguration(configuration)
                .setConsumerGroup("readers")
                .setSubscriptionExpressions(Map.of("demo", FilterExpression.SUB_ALL))
                .setMessageListener(message -> {
                    System.out.println("received " + message.getMessageId() + ": " + UTF_8.decode(message.getBody()));
                    // SUCCESS acknowledges the message. After FAILURE, the broker delivers it again.
                    return ConsumeResult.SUCCESS;
                })
                .build()) {
            Thread.sleep(Long.MAX_VALUE);
        }
    }
}
