package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.springframework.context.annotation.Profile;
import org.springframework.stereotype.Component;

/** Prints the messages of the topic "demo" until the application is stopped. */
@Component
@Profile("consumer")
@RocketMQMessageListener(topic = "demo", consumerGroup = "readers")
public class Consumer implements RocketMQListener<MessageExt> {
    /** Returning acknowledges the message. After an exception, the broker delivers it again. */
    @Override
    public void onMessage(MessageExt message) {
        System.out.println("received " + message.getMsgId() + ": " + new String(message.getBody(), UTF_8));
    }
}
