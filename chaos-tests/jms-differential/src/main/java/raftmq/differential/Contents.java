package raftmq.differential;

import static raftmq.differential.Text.text;

import jakarta.jms.DeliveryMode;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Random;
import java.util.TreeMap;

/** Bodies, properties and headers. */
final class Contents {
    private record Order(String item, int quantity) implements Serializable {}

    /** Spring's default converter selects a text, bytes, map or object message. */
    public static Object convertedBodiesKeepTheirTypes(Fixture test) {
        var map = Map.of("int", 1, "long", 2L, "char", 'c', "bytes", new byte[] {3}, "text", "Grüße");
        var received = new ArrayList<String>();
        for (var payload : List.of("Grüße 订单", "", new byte[] {0, -1}, map, new Order("lamp", 2))) {
            test.client.template.convertAndSend(test.queue, payload);
            received.add(typed(Objects.requireNonNull(test.peer.template.receiveAndConvert(test.queue))));
        }
        return received;
    }

    public static Object streamMessageKeepsItsTypes(Fixture test) throws Exception {
        List<Object> values = List.of(true, (short) 1, 2.5f, "text", new byte[] {3});
        test.client.template.send(test.queue, session -> {
            var message = session.createStreamMessage();
            for (var value : values) {
                message.writeObject(value);
            }
            return message;
        });
        var message = (StreamMessage) test.peer.template.receive(test.queue);
        var received = new ArrayList<String>();
        while (received.size() < values.size()) {
            received.add(typed(message.readObject()));
        }
        return received;
    }

    public static Object largeBodyArrivesIntact(Fixture test) {
        var sent = new byte[3 << 20];
        new Random(1).nextBytes(sent);
        test.client.template.convertAndSend(test.queue, sent);
        var received = (byte[]) test.client.template.receiveAndConvert(test.queue);
        return received.length + " bytes, intact " + Arrays.equals(sent, received);
    }

    public static Object propertiesKeepTheirTypes(Fixture test) throws Exception {
        test.client.send(test.queue, text("order").with("flag", true).with("tiny", (byte) -1).with("small", (short) 2)
                .with("count", 3).with("id", Long.MAX_VALUE).with("ratio", 0.5f).with("price", 1e-9)
                .with("note", "Grüße").with("empty", "").with("absent", null).with("TAGS", "a").with("DELAY", "3")
                .group("group").with("JMSXGroupSeq", 7));
        return typed(properties(test.peer.template.receive(test.queue)));
    }

    public static Object headersArePreserved(Fixture test) throws Exception {
        var session = test.client.session(Session.AUTO_ACKNOWLEDGE);
        var sent = session.createMessage();
        sent.setJMSType("order/created v2");
        sent.setJMSCorrelationID("request 17");
        sent.setJMSReplyTo(test.topic);
        session.createProducer(test.queue).send(sent, DeliveryMode.NON_PERSISTENT, 6, 3_600_000);
        var received = test.peer.template.receive(test.queue);
        return List.of(received.getJMSType(), received.getJMSCorrelationID(), typed(received.getJMSReplyTo()),
                typed(received.getJMSDestination()), received.getJMSDeliveryMode(), received.getJMSPriority(),
                "same ID " + received.getJMSMessageID().equals(sent.getJMSMessageID()),
                "timestamp shift " + (received.getJMSTimestamp() - sent.getJMSTimestamp()),
                "expiration shift " + (received.getJMSExpiration() - sent.getJMSExpiration()));
    }

    static Map<String, Object> properties(Message message) throws JMSException {
        var properties = new TreeMap<String, Object>();
        for (var names = message.getPropertyNames(); names.hasMoreElements(); ) {
            var name = (String) names.nextElement();
            properties.put(name, message.getObjectProperty(name));
        }
        return properties;
    }

    /** Describes a value with its type. */
    static String typed(Object value) {
        if (value instanceof byte[] bytes) {
            return Arrays.toString(bytes);
        }
        if (value instanceof Map<?, ?> map) {
            var entries = new TreeMap<Object, String>();
            map.forEach((key, item) -> entries.put(key, typed(item)));
            return entries.toString();
        }
        return value == null ? "null" : value.getClass().getSimpleName() + "(" + value + ")";
    }
}
