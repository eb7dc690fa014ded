package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;

/** Prints the messages of the topic "demo" until it is stopped. */
public class Consumer {
    public static void main(String[] args) throws Exception {
        var consumer = new DefaultMQPushConsumer("readers");
        consumer.setNamesrvAddr(System.getenv().getOrDefault("RAFTMQ_ENDPOINT", "127.0.0.1:9876"));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe("demo", "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (var message : messages) {
                System.out.println("received " + message.getMsgId() + ": " + new String(message.getBody(), UTF_8));
            }
            // After RECONSUME_LATER, the broker delivers the messages again.
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        // The consumer's threads keep the JVM running. Shutting down commits the latest offsets.
        Runtime.getRuntime().addShutdownHook(new Thread(consumer::shutdown));
    }
}
