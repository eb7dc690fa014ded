package raftmq.jms;

import static java.nio.charset.StandardCharsets.UTF_8;
import static raftmq.jms.Checks.BACKLOG;
import static raftmq.jms.Checks.check;
import static raftmq.jms.Checks.equal;
import static raftmq.jms.Checks.eventually;
import static raftmq.jms.Checks.next;
import static raftmq.jms.Checks.numbers;
import static raftmq.jms.Checks.poll;
import static raftmq.jms.Checks.sorted;

import jakarta.jms.BytesMessage;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.io.ByteArrayInputStream;
import java.io.ObjectInputStream;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;

/** The conversion of messages between JMS and both RocketMQ protocols, and broadcasting to gRPC consumers. */
final class Interop {
    static final Map<String, Object> PROPERTIES = Map.of("aString", "größe", "aBoolean", true, "aByte", (byte) -1,
            "aShort", (short) 2, "anInt", 3, "aLong", Long.MAX_VALUE, "aFloat", 1.5f, "aDouble", -2.25);
    private static final byte[] BINARY = {0, 1, 2, -1, -128};
    /** The broker group keeps its own time, which can differ slightly from the system clock. */
    private static final long CLOCK_TOLERANCE_MS = 100;

    public static void jmsToGrpc(Fixture test) throws Exception {
        fromJms(test, new RocketMq.Grpc(test));
    }

    public static void jmsToRemoting(Fixture test) throws Exception {
        fromJms(test, new RocketMq.Remoting(test));
    }

    public static void grpcToJms(Fixture test) throws Exception {
        toJms(test, new RocketMq.Grpc(test));
    }

    public static void remotingToJms(Fixture test) throws Exception {
        toJms(test, new RocketMq.Remoting(test));
    }

    public static void broadcastReachesEveryGrpcConsumer(Fixture test) throws Exception {
        RocketMq.createTopic(test, "broker-a");
        test.raftmq("group create " + test.name + " --mode broadcasting");
        var grpc = new RocketMq.Grpc(test);
        var inboxes = List.of(grpc.consume(), grpc.consume());
        var client = test.connect();
        // A consumer receives only the messages that follow its first request.
        eventually(() -> {
            client.send(test.queue, -1);
            check(inboxes.stream().noneMatch(BlockingQueue::isEmpty), "a consumer has received nothing");
        });
        client.fill(test.queue);
        for (var inbox : inboxes) {
            var received = new ArrayList<Integer>();
            while (received.size() < BACKLOG) {
                int number = Integer.parseInt(new String(poll(inbox).body(), UTF_8));
                if (number >= 0) {
                    received.add(number);
                }
            }
            equal(numbers(0, BACKLOG), sorted(received));
        }
    }

    static void checkDue(long dueMs) {
        long earlyMs = dueMs - System.currentTimeMillis();
        check(earlyMs <= CLOCK_TOLERANCE_MS, "a delayed message arrived " + earlyMs + " ms early");
    }

    /** Sends a JMS message, and returns it as a RocketMQ consumer receives it. */
    private interface Bridge {
        RocketMq.Fields cross(Message message) throws Exception;
    }

    private static void fromJms(Fixture test, RocketMq rocketMq) throws Exception {
        RocketMq.createTopic(test, "broker-a");
        test.raftmq("group create " + test.name);
        var client = test.connect();
        var producer = client.producer(test.queue);
        var inbox = rocketMq.consume();
        Bridge bridge = message -> {
            producer.send(message);
            return poll(inbox);
        };
        checkBodies(client.session(), bridge);
        checkHeaders(client.message(0), test.output, bridge);
        checkUnusualHeaders(client.message(1), bridge);
        producer.setDeliveryDelay(1000);
        var delayed = client.message(2);
        var received = bridge.cross(delayed);
        checkDue(delayed.getJMSDeliveryTime());
        equal(delayed.getJMSDeliveryTime(), received.dueMs());
    }

    private static void checkBodies(Session session, Bridge bridge) throws Exception {
        equal("größe", new String(bridge.cross(session.createTextMessage("größe")).body(), UTF_8));
        var bytes = session.createBytesMessage();
        bytes.writeBytes(BINARY);
        equal(BINARY, bridge.cross(bytes).body());
        var serialized = bridge.cross(session.createObjectMessage("object")).body();
        equal("object", new ObjectInputStream(new ByteArrayInputStream(serialized)).readObject());
        var map = session.createMapMessage();
        map.setString("key", "content");
        var stream = session.createStreamMessage();
        stream.writeString("content");
        for (var message : List.of(map, stream)) {
            var received = bridge.cross(message);
            equal("application/amqp", received.properties().get("contentType"));
            check(new String(received.body(), UTF_8).endsWith("content"), "the encoded body lacks its content");
        }
        var empty = bridge.cross(session.createBytesMessage()).body();
        check(empty == null || empty.length == 0, "an empty message has a body");
    }

    private static void checkHeaders(Message message, Queue replyTo, Bridge bridge) throws Exception {
        for (var property : PROPERTIES.entrySet()) {
            message.setObjectProperty(property.getKey(), property.getValue());
        }
        message.setJMSType("red");
        message.setStringProperty("JMSXGroupID", "customer");
        message.setJMSCorrelationID("request");
        message.setJMSReplyTo(replyTo);
        var received = bridge.cross(message);
        PROPERTIES.forEach((name, value) -> equal(value.toString(), received.properties().get(name)));
        equal("red", received.tag());
        equal("customer", received.group());
        equal("request", received.properties().get("JMSCorrelationID"));
        equal(replyTo.getQueueName(), received.properties().get("JMSReplyTo"));
        equal(message.getJMSMessageID().replaceFirst("^ID:", ""), received.id().replaceFirst("^ID:", ""));
    }

    /** Application properties must not become system properties, even if they contain the remoting separators. */
    private static void checkUnusualHeaders(Message message, Bridge bridge) throws Exception {
        message.setJMSType("not || a tag");
        message.setStringProperty("JMSXGroupID", "g".repeat(100));
        message.setStringProperty("TAGS", "forged");
        message.setStringProperty("DELAY", "18");
        message.setStringProperty("separators", "a\2injected\1b");
        var received = bridge.cross(message);
        equal(null, received.tag());
        equal(null, received.properties().get("injected"));
        check(received.group().length() <= 63, "the message group is not hashed: " + received.group());
    }

    private static void toJms(Fixture test, RocketMq rocketMq) throws Exception {
        RocketMq.createTopic(test, "broker-a");
        // Properties from RocketMQ have no types, so the selector converts them.
        var consumer = test.connect().consumer(test.queue, "amount > 5 AND JMSType = 'red'");
        var properties = Map.of("amount", "7", "JMSCorrelationID", "request", "JMSReplyTo", test.output.getQueueName());
        var id = rocketMq.send(new RocketMq.Fields(null, BINARY, "red", "customer", null, properties));
        var bytes = (BytesMessage) next(consumer);
        equal(BINARY, bytes.getBody(byte[].class));
        equal("7", bytes.getObjectProperty("amount"));
        equal("red", bytes.getJMSType());
        equal("customer", bytes.getStringProperty("JMSXGroupID"));
        equal("request", bytes.getJMSCorrelationID());
        equal(test.output, bytes.getJMSReplyTo());
        equal("ID:" + id, bytes.getJMSMessageID());

        long dueMs = System.currentTimeMillis() + 2000;
        var textual = Map.of("amount", "7", "contentType", "text/plain");
        rocketMq.send(new RocketMq.Fields(null, "größe".getBytes(UTF_8), "red", null, dueMs, textual));
        var text = (TextMessage) next(consumer);
        checkDue(dueMs);
        equal("größe", text.getText());
        equal(dueMs, text.getJMSDeliveryTime());
    }
}
