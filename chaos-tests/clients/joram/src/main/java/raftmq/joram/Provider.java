package raftmq.joram;

import java.util.HashMap;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import javax.naming.Context;
import javax.naming.InitialContext;
import javax.naming.NamingException;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;
import org.objectweb.jtests.jms.admin.Admin;

/** Gives one JORAM test its connection factories, and destinations with new names, which the broker creates on use. */
public final class Provider implements Admin {
    private static final String[] NODES = System.getenv("AMQP_ADDRESSES").split(",");
    private static final AtomicInteger FACTORY_COUNT = new AtomicInteger();

    private final Map<String, Object> objects = new HashMap<>();

    @Override
    public String getName() {
        return "RaftMQ";
    }

    @Override
    public Context createContext() throws NamingException {
        return new InitialContext(true) {
            @Override
            public Object lookup(String name) {
                return objects.get(name);
            }
        };
    }

    @Override
    public void createConnectionFactory(String name) {
        var node = NODES[FACTORY_COUNT.getAndIncrement() % NODES.length];
        objects.put(name, new JmsConnectionFactory("amqp://" + node + "?jms.requestTimeout=30000&jms.sendTimeout=30000"));
    }

    @Override
    public void createQueueConnectionFactory(String name) {
        createConnectionFactory(name);
    }

    @Override
    public void createTopicConnectionFactory(String name) {
        createConnectionFactory(name);
    }

    @Override
    public void createQueue(String name) {
        objects.put(name, new JmsQueue(name + "-" + UUID.randomUUID()));
    }

    @Override
    public void createTopic(String name) {
        objects.put(name, new JmsTopic(name + "-" + UUID.randomUUID()));
    }

    // The Rust test starts and discards the cluster, so the remaining methods do nothing.
    @Override public void deleteQueue(String name) { }
    @Override public void deleteTopic(String name) { }
    @Override public void deleteConnectionFactory(String name) { }
    @Override public void deleteQueueConnectionFactory(String name) { }
    @Override public void deleteTopicConnectionFactory(String name) { }
    @Override public void startServer() { }
    @Override public void stopServer() { }
    @Override public void start() { }
    @Override public void stop() { }
}
