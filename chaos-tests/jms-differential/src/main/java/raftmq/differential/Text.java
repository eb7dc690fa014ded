package raftmq.differential;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;

/** A persistent text message to send. */
final class Text {
    private final String body;
    private final Map<String, Object> properties = new HashMap<>();
    private int priority = Message.DEFAULT_PRIORITY;
    private long timeToLiveMs = Message.DEFAULT_TIME_TO_LIVE;
    private long delayMs = Message.DEFAULT_DELIVERY_DELAY;

    private Text(String body) {
        this.body = body;
    }

    static Text text(Object body) {
        return new Text(body.toString());
    }

    /** Returns messages whose bodies are the numbers from 0 to {@code count - 1}. */
    static List<Text> numbers(int count) {
        return IntStream.range(0, count).mapToObj(Text::text).toList();
    }

    Text with(String property, Object value) {
        properties.put(property, value);
        return this;
    }

    Text group(String group) {
        return with("JMSXGroupID", group);
    }

    Text priority(int priority) {
        this.priority = priority;
        return this;
    }

    Text timeToLive(long milliseconds) {
        timeToLiveMs = milliseconds;
        return this;
    }

    Text deliveryDelay(long milliseconds) {
        delayMs = milliseconds;
        return this;
    }

    void send(Session session, MessageProducer producer) throws JMSException {
        var message = session.createTextMessage(body);
        for (var property : properties.entrySet()) {
            message.setObjectProperty(property.getKey(), property.getValue());
        }
        producer.setDeliveryDelay(delayMs);
        producer.send(message, Message.DEFAULT_DELIVERY_MODE, priority, timeToLiveMs);
    }
}
