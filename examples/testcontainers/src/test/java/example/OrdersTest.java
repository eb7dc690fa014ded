package example;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.junit.jupiter.api.Test;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.containers.wait.strategy.Wait;

/** Sends and receives a message with a broker that runs in a container for the duration of the test. */
class OrdersTest {
    @Test
    void consumerReceivesTheOrder() throws Exception {
        try (var raftmq = new GenericContainer<>("raftmq:0.5.0")) {
            raftmq.withExposedPorts(8081).waitingFor(Wait.forLogMessage("RaftMQ is ready.*", 1)).start();
            var endpoint = raftmq.getHost() + ":" + raftmq.getMappedPort(8081);

            assertEquals("order 17", sendAndReceive(endpoint, "order 17"));
        }
    }

    /** Stands for the application. The broker creates the topic and the consumer group on first use. */
    static String sendAndReceive(String endpoint, String body) throws Exception {
        var configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).build();
        var provider = ClientServiceProvider.loadService();

        try (var producer = provider.newProducerBuilder().setClientConfiguration(configuration).build();
                var consumer = provider.newSimpleConsumerBuilder()
                        .setClientConfiguration(configuration)
                        .setConsumerGroup("billing")
                        .setSubscriptionExpressions(Map.of("orders", FilterExpression.SUB_ALL))
                        .setAwaitDuration(Duration.ofSeconds(10))
                        .build()) {
            producer.send(provider.newMessageBuilder().setTopic("orders").setBody(body.getBytes(UTF_8)).build());
            var message = consumer.receive(1, Duration.ofSeconds(30)).get(0);
            consumer.ack(message);
            return UTF_8.decode(message.getBody()).toString();
        }
    }
}
