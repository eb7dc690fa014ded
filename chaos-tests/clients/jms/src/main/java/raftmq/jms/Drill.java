package raftmq.jms;

import static raftmq.jms.Checks.background;
import static raftmq.jms.Checks.check;
import static raftmq.jms.Checks.equal;
import static raftmq.jms.Checks.eventually;
import static raftmq.jms.Checks.expectEmpty;
import static raftmq.jms.Checks.sorted;
import static raftmq.jms.Checks.take;

import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.TransactionRolledBackException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;

/** Transacted consumers move messages between two queues while leaders and followers are killed. */
final class Drill {
    private static final int KILLS = 8;
    private static final int MOVERS = 6;

    private final AtomicInteger commits = new AtomicInteger();
    private final AtomicInteger rollbacks = new AtomicInteger();
    private final List<Future<Void>> movers = new ArrayList<>();
    private volatile boolean isStopped;

    public static void everyInputHasExactlyOneOutput(Fixture test) throws Exception {
        var drill = new Drill();
        test.own(() -> drill.isStopped = true);
        drill.run(test);
    }

    private void run(Fixture test) throws Exception {
        for (int index = 0; index < MOVERS; index++) {
            var client = test.connect(Fixture.failover(index, "jms.prefetchPolicy.all=20"), Session.SESSION_TRANSACTED);
            var inputs = client.consumer(test.queue);
            var outputs = client.producer(test.output);
            int batchSize = 1 + 3 * index;
            movers.add(background(() -> move(client, inputs, outputs, batchSize)));
        }
        var traffic = test.own(new Traffic(test.connect(Fixture.failover(0)), test.queue));
        for (int round = 0; round < KILLS; round++) {
            awaitCommits(traffic);
            test.withoutNode((test.leader() + round % 2) % Fixture.NODES.size(), () -> awaitCommits(traffic));
        }
        var sent = traffic.finish();
        var outputs = test.connect().consumer(test.output);
        equal(sent, sorted(take(outputs, sent.size())));
        isStopped = true;
        for (var mover : movers) {
            mover.get();
        }
        expectEmpty(outputs);
        equal(0, test.unconsumed());
        check(rollbacks.get() > 0, "no kill interrupted a transaction");
        System.out.println(sent.size() + " messages moved in " + commits + " commits, with " + rollbacks + " rollbacks");
    }

    private void awaitCommits(Traffic traffic) throws Exception {
        traffic.awaitProgress();
        int target = commits.get() + 50;
        eventually(() -> {
            for (var mover : movers) {
                if (mover.isDone()) {
                    mover.get();
                }
            }
            check(commits.get() >= target, "the movers stalled after " + commits + " commits");
        });
    }

    private void move(Client client, MessageConsumer inputs, MessageProducer outputs, int batchSize) throws Exception {
        while (!isStopped) {
            int count = 0;
            for (; count < batchSize; count++) {
                var input = inputs.receive(200);
                if (input == null) {
                    break;
                }
                // Each output has a new ID, so deduplication cannot hide a repeated move.
                outputs.send(client.message(input.getIntProperty("number")));
            }
            try {
                client.session().commit();
                commits.addAndGet(count > 0 ? 1 : 0);
            } catch (TransactionRolledBackException error) {
                rollbacks.incrementAndGet();
            }
        }
        client.close();
    }
}
