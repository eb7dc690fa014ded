package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;

/** Sends three messages to the topic "demo". */
public class Producer {
    public static void main(String[] args) throws Exception {
        var producer = new DefaultMQProducer("writers");
        producer.setNamesrvAddr(System.getenv().getOrDefault("RAFTMQ_ENDPOINT", "127.0.0.1:9876"));
        producer.start();
        try {
            for (int number = 1; number <= 3; number++) {
                var body = "Hello " + number + " from Java (remoting)";
                var result = producer.send(new Message("demo", body.getBytes(UTF_8)));
                System.out.println("sent " + result.getMsgId() + ": " + body);
            }
        } finally {
            producer.shutdown();
        }
    }
}
