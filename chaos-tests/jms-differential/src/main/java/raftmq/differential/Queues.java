package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.delivery;
import static raftmq.differential.Observations.ranges;
import static raftmq.differential.Observations.sortedRanges;
import static raftmq.differential.Text.numbers;
import static raftmq.differential.Text.text;

import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentSkipListMap;

/** Listeners, templates and transactions on queues. */
final class Queues {
    private static final int LARGE_TRANSACTION = 10_000;

    public static Object listenerReceivesBacklogInOrder(Fixture test) throws Exception {
        for (int number = 0; number < 50; number++) {
            test.client.template.convertAndSend(test.name, Integer.toString(number));
        }
        return ranges(test.client.inbox(test.queue).take(50));
    }

    /** Each call prefetches the backlog and returns the rest. There are more calls than delivery attempts. */
    public static Object templatePollsBacklog(Fixture test) throws Exception {
        test.peer.sendInTransaction(test.queue, numbers(20));
        var deliveries = new ArrayList<String>();
        while (deliveries.size() < 20) {
            deliveries.add(delivery(test.client.template.receive(test.queue)));
        }
        return deliveries;
    }

    public static Object competingListenersShareWork(Fixture test) throws Exception {
        var received = new Inbox();
        var busy = ConcurrentHashMap.<Session>newKeySet();
        for (var client : List.of(test.client, test.client, test.peer)) {
            client.listen(test.queue, (message, session) -> {
                busy.add(session);
                received.add(body(message));
            });
        }
        test.client.sendInTransaction(test.queue, numbers(90));
        return sortedRanges(received.take(90)) + " by " + busy.size() + " listeners";
    }

    public static Object messageGroupsStayWithTheirListeners(Fixture test) throws Exception {
        var received = new Inbox();
        var listeners = new ConcurrentSkipListMap<String, Set<Session>>();
        for (var client : List.of(test.client, test.peer)) {
            client.listen(test.queue, (message, session) -> {
                var group = message.getStringProperty("JMSXGroupID");
                listeners.computeIfAbsent(group, key -> ConcurrentHashMap.newKeySet()).add(session);
                received.add(group + body(message));
            });
        }
        for (int step = 0; step < 5; step++) {
            test.client.send(test.queue, text(step).group("a"), text(step).group("b"), text(step).group("c"));
        }
        // The sort is stable, so it keeps the order within each group.
        var steps = received.take(15).stream().sorted(Comparator.comparing(step -> step.charAt(0))).toList();
        return steps + ", listeners per group " + listeners.values().stream().map(Set::size).toList();
    }

    public static Object selectorsDivideQueue(Fixture test) throws Exception {
        var large = test.client.inbox(test.queue,
                container -> container.setMessageSelector("region IN ('eu', 'us') AND amount BETWEEN 100 AND 999.5"));
        var unknown = test.peer.inbox(test.queue,
                container -> container.setMessageSelector("region IS NULL OR region LIKE 'test\\_%' ESCAPE '\\'"));
        test.client.send(test.queue,
                text("small").with("region", "eu").with("amount", 5),
                text("int").with("region", "eu").with("amount", 100),
                text("string").with("region", "eu").with("amount", "100"),
                text("no region").with("amount", 100),
                text("tester").with("region", "tester"),
                text("double").with("region", "us").with("amount", 250.5),
                text("test").with("region", "test_1"));
        return List.of(large.takeThrough("double"), unknown.takeThrough("test"), test.client.browse(test.queue));
    }

    public static Object rollbackDiscardsSends(Fixture test) throws Exception {
        var session = test.client.session(Session.SESSION_TRANSACTED);
        var producer = session.createProducer(test.queue);
        text("rolled back").send(session, producer);
        session.rollback();
        text("committed").send(session, producer);
        var beforeCommit = test.peer.browse(test.queue);
        session.commit();
        return List.of(beforeCommit, test.peer.inbox(test.queue).takeThrough("committed"));
    }

    /** One transaction sends 10,000 messages, and another one receives them. */
    public static Object largeTransactionsCommit(Fixture test) throws Exception {
        test.client.sendInTransaction(test.queue, numbers(LARGE_TRANSACTION));
        var session = test.client.session(Session.SESSION_TRANSACTED);
        var consumer = session.createConsumer(test.queue);
        var bodies = new ArrayList<String>();
        while (bodies.size() < LARGE_TRANSACTION) {
            bodies.add(body(consumer.receive(Client.TIMEOUT_MS)));
        }
        session.commit();
        session.close();
        return ranges(bodies) + ", left " + ranges(test.peer.leftovers(test.queue));
    }
}
