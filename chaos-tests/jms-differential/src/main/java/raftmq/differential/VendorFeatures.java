package raftmq.differential;

import static raftmq.differential.Observations.resultOrRejection;
import static raftmq.differential.Text.text;

import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Session;
import java.util.List;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;

/** Names and properties that select a feature of ActiveMQ Classic or of Artemis. */
final class VendorFeatures {
    public static Object wildcard(Fixture test) throws Exception {
        return resultOrRejection("selector", () -> route(test, test.topic, new JmsTopic(test.name + ".#")));
    }

    public static Object fullyQualifiedQueue(Fixture test) throws Exception {
        var subscription = new JmsTopic(test.topic.getTopicName() + "::" + test.name);
        return resultOrRejection("createSharedDurableConsumer", () -> route(test, test.topic, subscription));
    }

    public static Object virtualTopic(Fixture test) throws Exception {
        var topic = new JmsTopic("VirtualTopic." + test.name);
        var queue = new JmsQueue("Consumer.billing." + topic.getTopicName());
        return resultOrRejection("createSharedDurableConsumer", () -> route(test, topic, queue));
    }

    public static Object compositeDestination(Fixture test) throws Exception {
        var both = new JmsQueue(test.name + "," + test.output.getQueueName());
        return resultOrRejection("one transaction", () -> route(test, both, test.output));
    }

    public static Object repeatedSchedule(Fixture test) throws Exception {
        return resultOrRejection("delivery delay", () -> sendTwice(test, "AMQ_SCHEDULED_REPEAT", 3));
    }

    public static Object cronSchedule(Fixture test) throws Exception {
        return resultOrRejection("delivery delay", () -> sendTwice(test, "AMQ_SCHEDULED_CRON", "0 * * * *"));
    }

    public static Object lastValue(Fixture test) throws Exception {
        return resultOrRejection("compacted", () -> sendTwice(test, "_AMQ_LVQ_NAME", "price"));
    }

    public static Object duplicateId(Fixture test) throws Exception {
        return resultOrRejection("--deduplicate-by", () -> sendTwice(test, "_AMQ_DUPL_ID", "order-17"));
    }

    /** Returns what a consumer of {@code source} receives when a message is sent to {@code target}. */
    private static List<String> route(Fixture test, Destination target, Destination source) throws JMSException {
        var consumer = test.client.session(Session.AUTO_ACKNOWLEDGE).createConsumer(source);
        test.client.send(target, text("event"));
        return Client.drain(consumer);
    }

    /** Sends two messages with the same property, and returns the contents of the queue. */
    private static List<String> sendTwice(Fixture test, String property, Object value) {
        test.client.send(test.queue, text("first").with(property, value), text("second").with(property, value));
        return test.client.browse(test.queue);
    }
}
