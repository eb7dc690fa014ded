package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.delivery;
import static raftmq.differential.Observations.ranges;
import static raftmq.differential.Observations.sortedRanges;
import static raftmq.differential.Text.numbers;
import static raftmq.differential.Text.text;

import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/** Rollbacks, acknowledgements and dead letters. */
final class Redelivery {
    private static final String POISON = "poison";

    public static Object rollbackCountsDeliveries(Fixture test) throws Exception {
        var deliveries = new Inbox();
        var calls = new AtomicInteger();
        var container = test.client.listen(test.queue, (message, session) -> {
            deliveries.add(delivery(message));
            failIf(calls.incrementAndGet() < 3);
        });
        test.client.send(test.queue, text("order"));
        var observed = deliveries.take(3);
        container.shutdown();
        return observed + ", left " + deliveries.rest() + test.client.leftovers(test.queue);
    }

    public static Object rollbackKeepsOrderOfBacklog(Fixture test) throws Exception {
        test.peer.sendInTransaction(test.queue, numbers(20));
        var received = new Inbox();
        test.client.listen(test.queue, (message, session) -> {
            received.add(body(message));
            failIf(body(message).equals("10") && !message.getJMSRedelivered());
        });
        return ranges(received.take(21));
    }

    /** The listener forwards each message, and then fails the first delivery of every tenth. */
    public static Object forwardingHasOneOutputPerInput(Fixture test) throws Exception {
        test.peer.sendInTransaction(test.queue, numbers(50));
        var failed = ConcurrentHashMap.<String>newKeySet();
        var container = test.client.listen(test.queue, (message, session) -> {
            try (var producer = session.createProducer(test.output)) {
                producer.send(message);
            }
            failIf(body(message).endsWith("5") && failed.add(body(message)));
        });
        var outputs = new Inbox();
        var receiver = test.peer.listen(test.output, outputs);
        var observed = sortedRanges(outputs.take(50));
        container.shutdown();
        receiver.shutdown();
        return observed + " after " + failed.size() + " failures, left " + outputs.rest()
                + test.peer.leftovers(test.output) + test.peer.leftovers(test.queue);
    }

    public static Object recoverRepeatsUnacknowledgedMessages(Fixture test) throws Exception {
        test.client.send(test.queue, text("a"), text("b"), text("c"));
        var session = test.client.session(Session.CLIENT_ACKNOWLEDGE);
        var consumer = session.createConsumer(test.queue);
        consumer.receive(Client.TIMEOUT_MS).acknowledge();
        var deliveries = new ArrayList<>(List.of(delivery(consumer.receive(Client.TIMEOUT_MS))));
        session.recover();
        deliveries.add(delivery(consumer.receive(Client.TIMEOUT_MS)));
        var last = consumer.receive(Client.TIMEOUT_MS);
        deliveries.add(delivery(last));
        last.acknowledge();
        session.close();
        return deliveries + ", left " + test.peer.leftovers(test.queue);
    }

    /** The application has seen only the first message, and the second is prefetched. */
    public static Object closingReturnsUnacknowledgedMessages(Fixture test) throws Exception {
        test.client.send(test.queue, text("seen"), text("unseen"));
        try (var session = test.client.session(Session.CLIENT_ACKNOWLEDGE)) {
            body(session.createConsumer(test.queue).receive(Client.TIMEOUT_MS));
        }
        var consumer = test.peer.session(Session.AUTO_ACKNOWLEDGE).createConsumer(test.queue);
        return List.of(delivery(consumer.receive(Client.TIMEOUT_MS)), delivery(consumer.receive(Client.TIMEOUT_MS)));
    }

    /** The listener of the dead-letter queue is attached before the first dead letter exists. */
    public static Object poisonMessageReachesDeadLetterListener(Fixture test) throws Exception {
        var processed = listenAndFailOnPoison(test.client, test.queue);
        var deadLetters = new Inbox();
        var container = test.client.listen(test.deadLetters,
                (message, session) -> deadLetters.add(delivery(message) + ", priority " + message.getJMSPriority()
                        + ", customer " + Contents.typed(message.getObjectProperty("customer"))),
                settings -> settings.setMessageSelector(test.ownMessages()));
        test.peer.send(test.queue, text(POISON).priority(7).with("customer", 42L), text("next"));
        var observed = deadLetters.take() + "; processed " + processed.take();
        container.shutdown();
        return observed + "; left " + deadLetters.rest() + test.peer.leftovers(test.deadLetters, test.ownMessages());
    }

    /** The queue has had a producer, but no consumer, when the listener of its dead letters starts. */
    public static Object deadLetterListenerStartsFirst(Fixture test) throws Exception {
        test.client.send(test.queue, text(POISON));
        var deadLetters =
                test.client.inbox(test.deadLetters, container -> container.setMessageSelector(test.ownMessages()));
        listenAndFailOnPoison(test.peer, test.queue);
        return deadLetters.take();
    }

    public static Object deadLetterIsSentBack(Fixture test) throws Exception {
        var isRepaired = new AtomicBoolean();
        var processed = new Inbox();
        test.client.listen(test.queue, (message, session) -> {
            failIf(!isRepaired.get());
            processed.add(delivery(message));
        });
        test.client.listen(test.deadLetters, (message, session) -> {
            isRepaired.set(true);
            try (var producer = session.createProducer(test.queue)) {
                producer.send(message);
            }
        }, container -> container.setMessageSelector(test.ownMessages()));
        test.client.send(test.queue, text("order"));
        return processed.take();
    }

    public static Object attemptsBeforeDeadLetter(Fixture test) throws Exception {
        var attempts = new AtomicInteger();
        test.client.listen(test.queue, (message, session) -> {
            attempts.incrementAndGet();
            failIf(true);
        });
        test.client.send(test.queue, text(POISON));
        return body(test.peer.template.receiveSelected(test.deadLetters, test.ownMessages())) + " after " + attempts;
    }

    /** A poison message fails in each of two queues. The scenario reads the dead-letter queue of the first. */
    public static Object deadLettersOfTwoQueues(Fixture test) throws Exception {
        for (var queue : List.of(test.output, test.queue)) {
            var processed = listenAndFailOnPoison(test.client, queue);
            // The second message of the group is processed only when the first has become a dead letter.
            test.client.send(queue, text(POISON).group("order"), text("next").group("order"));
            processed.take();
        }
        var first = body(test.peer.template.receiveSelected(test.deadLetters, test.ownMessages()));
        return first + ", then " + test.peer.leftovers(test.deadLetters, test.ownMessages());
    }

    private static Inbox listenAndFailOnPoison(Client client, Queue queue) throws Exception {
        var processed = new Inbox();
        client.listen(queue, (message, session) -> {
            failIf(body(message).equals(POISON));
            processed.add(body(message));
        });
        return processed;
    }

    static void failIf(boolean fails) {
        if (fails) {
            throw new IllegalArgumentException("the scenario fails this delivery");
        }
    }
}
