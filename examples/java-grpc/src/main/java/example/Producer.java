package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;

/** Sends three messages to the topic "demo". */
public class Producer {
    public static void main(String[] args) throws Exception {
        var endpoint = System.getenv().getOrDefault("RAFTMQ_ENDPOINT", "127.0.0.1:8081");
        var configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).build();
        var provider = ClientServiceProvider.loadService();

        try (var producer = provider.newProducerBuilder()
                .setClientConfiguration(configuration)
                .setTopics("demo")
                .build()) {
            for (int number = 1; number <= 3; number++) {
                var body = "Hello " + number + " from Java (gRPC)";
                var message = provider.newMessageBuilder().setTopic("demo").setBody(body.getBytes(UTF_8)).build();
                var receipt = producer.send(message);
                System.out.println("sent " + receipt.getMessageId() + ": " + body);
            }
        }
    }
}
