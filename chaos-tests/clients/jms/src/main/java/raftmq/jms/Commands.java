package raftmq.jms;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;

/** Executes the driver commands on JMS queues. See chaos-tests/clients/README.md. */
final class Commands {
    /** With three nodes in each broker group, this step changes both the broker group and the node. */
    private static final int NODE_STEP = 4;

    private final Map<String, Connection> connections = new ConcurrentHashMap<>();
    private final Map<String, Sender> senders = new ConcurrentHashMap<>();
    private final AtomicInteger nextNode = new AtomicInteger();

    private record Sender(Session session, MessageProducer producer) {
        /** Returns the ID of the confirmed message. A JMS session permits only one thread at a time. */
        synchronized String send(JsonObject command) throws JMSException {
            var message = session.createBytesMessage();
            message.writeBytes(command.getAsJsonArray("bodies").get(0).getAsString().getBytes(ISO_8859_1));
            if (command.has("message_group")) {
                message.setStringProperty("JMSXGroupID", command.get("message_group").getAsString());
            }
            producer.send(message);
            return message.getJMSMessageID();
        }
    }

    /** Executes commands concurrently, and exits the process at the end of the input. */
    void serve() {
        var workers = Executors.newCachedThreadPool();
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        input.lines().forEach(line -> workers.execute(() -> respond(JsonParser.parseString(line).getAsJsonObject())));
        Runtime.getRuntime().halt(0);
    }

    private void respond(JsonObject command) {
        var response = new JsonObject();
        response.add("seq", command.get("seq"));
        var id = command.get("id").getAsString();
        try {
            switch (command.get("do").getAsString()) {
                case "producer", "consumer" -> start(id, command);
                case "send" -> response.addProperty("message_id", senders.get(id).send(command));
                case "stop" -> connections.remove(id).close();
                default -> throw new IllegalArgumentException("unknown command " + command);
            }
        } catch (JMSException | RuntimeException error) {
            response.addProperty("error", error.toString());
        }
        System.out.println(response);
    }

    private void start(String id, JsonObject command) throws JMSException {
        var factory = Fixture.failover(nextNode.getAndAdd(NODE_STEP));
        if (command.has("access_key")) {
            factory.setUsername(command.get("access_key").getAsString());
            factory.setPassword(command.get("secret_key").getAsString());
        }
        var connection = factory.createConnection();
        try {
            connection.setExceptionListener(error -> System.err.println(id + ": " + error));
            var session = connection.createSession(Session.AUTO_ACKNOWLEDGE);
            var queue = session.createQueue(command.get("topic").getAsString());
            if (command.get("do").getAsString().equals("producer")) {
                senders.put(id, new Sender(session, session.createProducer(queue)));
            } else {
                session.createConsumer(queue).setMessageListener(message -> report(id, message));
            }
            connection.start();
            connections.put(id, connection);
        } catch (JMSException error) {
            connection.close();
            throw error;
        }
    }

    /** Reports a delivery. The event of an unreadable message has no body, which fails the test. */
    private static void report(String id, Message message) {
        var event = new JsonObject();
        event.addProperty("id", id);
        try {
            event.addProperty("attempt", message.getIntProperty("JMSXDeliveryCount"));
            event.addProperty("body", new String(message.getBody(byte[].class), ISO_8859_1));
        } catch (JMSException | RuntimeException error) {
            error.printStackTrace();
        }
        System.out.println(event);
    }
}
