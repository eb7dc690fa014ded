package raftmq.differential;

import jakarta.jms.Connection;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.jms.listener.SessionAwareMessageListener;

/**
 * An application with the defaults of Spring Boot: its templates share a {@link CachingConnectionFactory} that does not
 * cache consumers, and each listener container is transacted and has its own connection.
 */
final class Client implements AutoCloseable {
    /** The time after which an expected event counts as missing. */
    static final long TIMEOUT_MS = 60_000;
    /** The time for which a consumer waits to confirm that no further message arrives. */
    static final long QUIET_MS = 1_000;
    /** The message property that names the sending scenario. */
    static final String SENDER = "scenario";

    final ConnectionFactory factory;
    final JmsTemplate template;
    private final CachingConnectionFactory cache;
    private final String address;
    private final String scenario;
    private final Deque<AutoCloseable> resources = new ArrayDeque<>();

    Client(String address, String scenario) {
        this.address = address;
        this.scenario = scenario;
        factory = factory("");
        cache = new CachingConnectionFactory(factory);
        cache.setCacheConsumers(false);
        resources.push(cache::destroy);
        template = template(TIMEOUT_MS);
    }

    /** Returns a factory with further URI options, each of which starts with an ampersand. */
    ConnectionFactory factory(String options) {
        return new JmsConnectionFactory(
                "amqp://" + address + "?jms.requestTimeout=" + TIMEOUT_MS + "&jms.sendTimeout=" + TIMEOUT_MS + options);
    }

    JmsTemplate template(long receiveTimeoutMs) {
        var created = new JmsTemplate(cache);
        created.setReceiveTimeout(receiveTimeoutMs);
        return created;
    }

    /** Sends the messages one by one, without a transaction. */
    void send(Destination destination, Text... messages) {
        send(template, destination, List.of(messages));
    }

    void sendInTransaction(Destination destination, List<Text> messages) {
        var transacted = template(TIMEOUT_MS);
        transacted.setSessionTransacted(true);
        send(transacted, destination, messages);
    }

    private void send(JmsTemplate sender, Destination destination, List<Text> messages) {
        sender.execute(destination, (session, producer) -> {
            for (var message : messages) {
                message.with(SENDER, scenario).send(session, producer);
            }
            if (session.getTransacted()) {
                session.commit();
            }
            return null;
        });
    }

    /** Returns the body of the next message. The template opens and closes a consumer for it. */
    String receive(Destination destination) throws JMSException {
        return Observations.body(template.receive(destination));
    }

    List<String> browse(Queue queue) {
        return template.browse(queue, (session, browser) -> {
            var bodies = new ArrayList<String>();
            for (var messages = browser.getEnumeration(); messages.hasMoreElements(); ) {
                bodies.add(Observations.body((Message) messages.nextElement()));
            }
            return bodies;
        });
    }

    /** Consumes the messages that a queue is not expected to have, and returns their bodies. */
    List<String> leftovers(Queue queue, String selector) {
        return template.execute(session -> {
            try (var consumer = session.createConsumer(queue, selector)) {
                return drain(consumer);
            }
        }, true);
    }

    List<String> leftovers(Queue queue) {
        return leftovers(queue, null);
    }

    /** Returns the bodies of the messages that arrive before a pause. */
    static List<String> drain(MessageConsumer consumer) throws JMSException {
        var bodies = new ArrayList<String>();
        for (Message message; (message = consumer.receive(QUIET_MS)) != null; ) {
            bodies.add(Observations.body(message));
        }
        return bodies;
    }

    /** Returns a started connection. The client ID may be null. */
    Connection connect(String clientId) throws JMSException {
        var connection = closeLater(factory.createConnection());
        if (clientId != null) {
            connection.setClientID(clientId);
        }
        connection.start();
        return connection;
    }

    /** Returns a session on a new connection. */
    Session session(int mode) throws JMSException {
        return connect(null).createSession(mode);
    }

    DefaultMessageListenerContainer listen(Destination destination, SessionAwareMessageListener<Message> listener)
            throws Exception {
        return listen(destination, listener, container -> {});
    }

    /** Starts a listener container, and waits until the broker has accepted its consumer. */
    DefaultMessageListenerContainer listen(Destination destination, SessionAwareMessageListener<Message> listener,
            Consumer<DefaultMessageListenerContainer> settings) throws Exception {
        var attached = new CompletableFuture<Void>();
        var container = new DefaultMessageListenerContainer() {
            @Override
            protected MessageConsumer createListenerConsumer(Session session) throws JMSException {
                try {
                    var consumer = super.createListenerConsumer(session);
                    attached.complete(null);
                    return consumer;
                } catch (JMSException error) {
                    attached.completeExceptionally(error);
                    throw error;
                }
            }

            /** Stops first, as a closing application context does. Otherwise, a slow commit would be interrupted. */
            @Override
            public void shutdown() {
                var stopped = new CompletableFuture<Void>();
                stop(() -> stopped.complete(null));
                try {
                    stopped.orTimeout(TIMEOUT_MS, TimeUnit.MILLISECONDS).join();
                } finally {
                    super.shutdown();
                }
            }
        };
        container.setConnectionFactory(factory);
        container.setSessionTransacted(true);
        container.setDestination(destination);
        container.setMessageListener(listener);
        container.setErrorHandler(error -> System.err.println("A listener of " + scenario + " threw " + error));
        settings.accept(container);
        container.afterPropertiesSet();
        resources.push(container::shutdown);
        container.start();
        attached.get(TIMEOUT_MS, TimeUnit.MILLISECONDS);
        return container;
    }

    /** Starts a listener that records the bodies of its messages. */
    Inbox inbox(Destination destination) throws Exception {
        return inbox(destination, container -> {});
    }

    Inbox inbox(Destination destination, Consumer<DefaultMessageListenerContainer> settings) throws Exception {
        var inbox = new Inbox();
        listen(destination, inbox, settings);
        return inbox;
    }

    <T extends AutoCloseable> T closeLater(T resource) {
        resources.push(resource);
        return resource;
    }

    @Override
    public void close() throws Exception {
        while (!resources.isEmpty()) {
            resources.pop().close();
        }
    }
}
