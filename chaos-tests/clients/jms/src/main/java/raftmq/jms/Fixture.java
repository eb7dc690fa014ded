package raftmq.jms;

import static java.nio.charset.StandardCharsets.UTF_8;
import static raftmq.jms.Checks.TIMEOUT_MS;
import static raftmq.jms.Checks.check;

import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSException;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import java.io.IOException;
import java.net.Socket;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.ConcurrentLinkedDeque;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;

/** The names, connections and cluster controls of one scenario. */
final class Fixture implements AutoCloseable {
    static final List<String> NODES = List.of(variable("AMQP_ADDRESSES").split(","));
    static final String NO_PREFETCH = "jms.prefetchPolicy.all=0";

    /** A name that no other scenario or run uses. */
    final String name;
    final Queue queue;
    final Queue output;
    final Topic topic;
    private final Deque<AutoCloseable> resources = new ConcurrentLinkedDeque<>();
    private int connectionCount;

    Fixture(String scenario) {
        name = scenario + "-" + UUID.randomUUID().toString().substring(0, 8);
        queue = new JmsQueue(name);
        output = new JmsQueue(name + "-output");
        topic = new JmsTopic(name + "-topic");
    }

    static String variable(String name) {
        return Objects.requireNonNull(System.getenv(name), "set the environment variable " + name);
    }

    static JmsConnectionFactory factory(String uri, String... options) {
        var factory = new JmsConnectionFactory(options.length == 0 ? uri : uri + "?" + String.join("&", options));
        factory.setRequestTimeout(TIMEOUT_MS);
        factory.setSendTimeout(TIMEOUT_MS);
        factory.setCloseTimeout(TIMEOUT_MS);
        return factory;
    }

    static JmsConnectionFactory factory(int node, String... options) {
        return factory("amqp://" + NODES.get(node % NODES.size()), options);
    }

    /** Returns a factory with a failover URI, whose connections start at the given node. */
    static JmsConnectionFactory failover(int node, String... options) {
        var addresses = new ArrayList<>(NODES);
        Collections.rotate(addresses, -node);
        return factory("failover:(amqp://" + String.join(",amqp://", addresses) + ")", options);
    }

    Client connect(String... options) throws JMSException {
        return connect(Session.AUTO_ACKNOWLEDGE, options);
    }

    /** Connects to the nodes in turn, so that a scenario uses both the leader and the followers. */
    Client connect(int mode, String... options) throws JMSException {
        return connect(factory(connectionCount++, options), mode);
    }

    Client connect(ConnectionFactory factory) throws JMSException {
        return connect(factory, Session.AUTO_ACKNOWLEDGE);
    }

    Client connect(ConnectionFactory factory, int mode) throws JMSException {
        var connection = own(factory.createConnection());
        connection.start();
        return new Client(connection, connection.createSession(mode));
    }

    /** Returns the connection option that sets the client id of this scenario. */
    String clientId() {
        return "jms.clientID=" + name;
    }

    Queue deadLetters() {
        return new JmsQueue("%DLQ%%QUEUE%" + name);
    }

    /** Runs a command of the CLI, and returns its output. */
    String raftmq(String arguments) throws Exception {
        var process = startCli(arguments);
        var printed = new String(process.getInputStream().readAllBytes(), UTF_8);
        check(process.waitFor() == 0, "`raftmq " + arguments + "` failed: " + printed);
        return printed;
    }

    /** Waits until the brokers have deleted a destination. A send does not show that, because it is discarded. */
    void awaitDeletion(String destination) throws Exception {
        Checks.eventually(() -> {
            var printed = new String(startCli("topic describe " + destination).getInputStream().readAllBytes(), UTF_8);
            check(printed.contains("does not exist"), "the destination still exists: " + printed);
        });
    }

    private static Process startCli(String arguments) throws IOException {
        var command = new ArrayList<>(List.of(variable("SERVER_BINARY")));
        command.addAll(List.of(arguments.split(" ")));
        return new ProcessBuilder(command).redirectErrorStream(true).start();
    }

    int leader() throws IOException {
        return Integer.parseInt(control("leader"));
    }

    /** Returns the number of unacknowledged messages in the queue, including those in flight. */
    int unconsumed() throws IOException {
        return Integer.parseInt(control("unconsumed %QUEUE%" + name));
    }

    /** Kills a node, runs the action, and then restarts the node and waits until it has caught up. */
    void withoutNode(int node, Checks.Action action) throws Exception {
        control("kill " + node);
        try {
            action.run();
        } finally {
            control("restart " + node);
        }
    }

    private static String control(String command) throws IOException {
        try (var socket = new Socket("127.0.0.1", Integer.parseInt(variable("CONTROL_PORT")))) {
            socket.getOutputStream().write(command.getBytes(UTF_8));
            socket.shutdownOutput();
            return new String(socket.getInputStream().readAllBytes(), UTF_8);
        }
    }

    /** Closes the resource at the end of the scenario. */
    <T extends AutoCloseable> T own(T resource) {
        resources.push(resource);
        return resource;
    }

    @Override
    public void close() throws Exception {
        for (var resource : resources) {
            resource.close();
        }
    }
}
