package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.resultOrRejection;
import static raftmq.differential.Text.text;

import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;

/** The names and kinds of destinations. */
final class Names {
    /** Several names differ only in one special character, so a broker that replaces it would confuse them. */
    private static final List<String> PRINTABLE =
            List.of("jms/orders", "jms:orders", "jms orders", "jms_orders", "/app/$orders@eu", "Aufträge", "订单", "订购");

    public static Object printableQueueNames(Fixture test) throws Exception {
        for (var name : PRINTABLE) {
            test.client.template.convertAndSend(name, name);
        }
        var received = new ArrayList<String>();
        for (var name : PRINTABLE) {
            var message = test.client.template.receive(name);
            received.add(body(message) + " from " + message.getJMSDestination());
        }
        return received;
    }

    public static Object printableSubscriptionNames(Fixture test) throws Exception {
        var topic = new JmsTopic("events/eu:Aufträge 订单");
        var session = test.client.connect("shop/eu: Köln").createSession();
        for (var name : PRINTABLE) {
            session.createDurableConsumer(topic, name).close();
        }
        test.peer.send(topic, text("event"));
        var received = new ArrayList<String>();
        for (var name : PRINTABLE) {
            received.add(name + " " + body(session.createDurableConsumer(topic, name).receive(Client.TIMEOUT_MS)));
        }
        return received;
    }

    public static Object queuePrefix(Fixture test) throws Exception {
        var prefixed = new JmsQueue("queue://" + test.name);
        test.client.send(prefixed, text("sent with prefix"));
        test.client.send(test.queue, text("sent without prefix"));
        return List.of(test.client.receive(test.queue), test.client.receive(prefixed));
    }

    public static Object topicPrefix(Fixture test) throws Exception {
        var prefixed = new JmsTopic("topic://" + test.topic.getTopicName());
        var inboxes = List.of(test.client.inbox(prefixed), test.peer.inbox(test.topic));
        test.client.send(prefixed, text("sent with prefix"));
        test.client.send(test.topic, text("sent without prefix"));
        return inboxes.stream().map(inbox -> inbox.take(2)).toList();
    }

    public static Object subscribingToQueue(Fixture test) throws Exception {
        test.client.send(test.queue, text("job"));
        var session = test.client.session(Session.AUTO_ACKNOWLEDGE);
        return resultOrRejection(
                "different names", () -> Client.drain(session.createConsumer(new JmsTopic(test.name))));
    }

    public static Object publishingToQueue(Fixture test) throws Exception {
        test.client.send(test.queue, text("job"));
        return resultOrRejection("different names", () -> {
            test.client.send(new JmsTopic(test.name), text("event"));
            return "accepted";
        }) + ", the queue has " + test.client.browse(test.queue);
    }
}
