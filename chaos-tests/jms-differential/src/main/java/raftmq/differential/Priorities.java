package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.ranges;
import static raftmq.differential.Text.numbers;
import static raftmq.differential.Text.text;

import jakarta.jms.Destination;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;

/** The order of messages with different values of JMSPriority. */
final class Priorities {
    public static Object backlogIsDeliveredByPriority(Fixture test) throws Exception {
        for (int priority : List.of(4, 0, 9, 2, 7, 5, 1, 8, 3, 6)) {
            var template = test.client.template(Client.TIMEOUT_MS);
            template.setExplicitQosEnabled(true);
            template.setPriority(priority);
            template.convertAndSend(test.queue, Integer.toString(priority));
        }
        return test.client.inbox(test.queue).take(10);
    }

    /** Each body is the position at which the message should arrive. The backlog exceeds the prefetch. */
    public static Object equalPrioritiesKeepTheirOrder(Fixture test) throws Exception {
        int perPriority = 400;
        var messages = new ArrayList<Text>();
        for (int index = 0; index < perPriority; index++) {
            messages.add(text(2 * perPriority + index).priority(1));
            messages.add(text(index).priority(8));
            messages.add(text(perPriority + index));
        }
        test.client.sendInTransaction(test.queue, messages);
        var consumer = test.client.session(Session.AUTO_ACKNOWLEDGE).createConsumer(test.queue);
        var bodies = new ArrayList<String>();
        while (bodies.size() < messages.size()) {
            bodies.add(body(consumer.receive(Client.TIMEOUT_MS)));
        }
        return ranges(bodies);
    }

    /** The first call of the template prefetches the backlog, and returns all but one message to the broker. */
    public static Object urgentMessageOvertakesReturnedPrefetch(Fixture test) throws Exception {
        test.client.sendInTransaction(test.queue, numbers(600));
        var first = test.client.receive(test.queue);
        test.peer.send(test.queue, text("urgent").priority(9));
        return List.of(first, test.client.receive(test.queue), test.client.receive(test.queue));
    }

    public static Object urgentMessageOvertakesRolledBackMessage(Fixture test) throws Exception {
        test.client.send(test.queue, text("first"), text("second"));
        try (var session = test.client.session(Session.SESSION_TRANSACTED)) {
            body(session.createConsumer(test.queue).receive(Client.TIMEOUT_MS));
            session.rollback();
        }
        test.client.send(test.queue, text("urgent").priority(9), text("low").priority(0));
        return test.client.inbox(test.queue).take(4);
    }

    public static Object delayedMessagesKeepTheirPriorities(Fixture test) throws Exception {
        test.client.sendInTransaction(test.queue, List.of(text("normal"),
                text("low").priority(1).deliveryDelay(500), text("urgent").priority(9).deliveryDelay(500)));
        var deadline = System.currentTimeMillis() + Client.TIMEOUT_MS;
        while (test.client.browse(test.queue).size() < 3 && System.currentTimeMillis() < deadline) {
            Thread.sleep(100);
        }
        return test.client.inbox(test.queue).take(3);
    }

    public static Object browserShowsDeliveryOrder(Fixture test) throws Exception {
        sendMixed(test.client, test.queue);
        return List.of(test.client.browse(test.queue), test.client.inbox(test.queue).take(6));
    }

    public static Object selectorReceivesByPriority(Fixture test) throws Exception {
        sendMixed(test.client, test.queue);
        var selected = test.client.inbox(test.queue, container -> container.setMessageSelector("batch = 2")).take(3);
        var urgent = body(test.peer.template.receiveSelected(test.queue, "JMSPriority > 4"));
        return List.of(selected, urgent, test.peer.inbox(test.queue).take(2));
    }

    public static Object durableSubscriberReceivesByPriority(Fixture test) throws Exception {
        test.client.listen(test.topic, new Inbox(), Topics.durable(test)).shutdown();
        sendMixed(test.peer, test.topic);
        return test.client.inbox(test.topic, Topics.durable(test)).take(6);
    }

    public static Object messageGroupWithMixedPriorities(Fixture test) throws Exception {
        test.client.send(test.queue,
                text("created").group("order").priority(1),
                text("paid").group("order"),
                text("cancelled").group("order").priority(9),
                text("low").priority(3),
                text("high").priority(5));
        return test.client.inbox(test.queue).take(5);
    }

    public static Object messageGroupKeepsPriorityHeader(Fixture test) throws Exception {
        test.client.send(test.queue, text("cancelled").group("order").priority(9));
        var message = test.client.template.receiveSelected(test.queue, "JMSPriority = 9");
        return body(message) + " with priority " + message.getJMSPriority();
    }

    private static void sendMixed(Client client, Destination destination) {
        for (int batch = 1; batch <= 2; batch++) {
            client.send(destination,
                    text("low " + batch).priority(0).with("batch", batch),
                    text("normal " + batch).with("batch", batch),
                    text("urgent " + batch).priority(9).with("batch", batch));
        }
    }
}
