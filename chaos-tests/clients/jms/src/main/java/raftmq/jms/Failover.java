package raftmq.jms;

import static raftmq.jms.Checks.BACKLOG;
import static raftmq.jms.Checks.expect;
import static raftmq.jms.Checks.expectEmpty;
import static raftmq.jms.Checks.expectOnly;
import static raftmq.jms.Checks.numbers;

import jakarta.jms.Session;
import java.util.HashMap;
import java.util.List;
import org.apache.qpid.jms.JmsQueue;

/** The loss of one of three nodes. */
final class Failover {
    public static void leaderKillIsInvisibleAtAFollower(Fixture test) throws Exception {
        int leader = test.leader();
        var follower = Fixture.factory(leader + 1);
        var receiver = test.connect(follower);
        var streams = new HashMap<Traffic, Inbox>();
        for (var destination : List.of(test.queue, test.topic, receiver.session().createTemporaryQueue())) {
            var inbox = new Inbox(receiver.consumer(destination));
            var traffic = test.own(new Traffic(test.connect(follower), destination));
            traffic.awaitProgress();
            streams.put(traffic, inbox);
        }
        var transacted = test.connect(follower, Session.SESSION_TRANSACTED);
        transacted.send(test.output, 1);
        test.withoutNode(leader, () -> {
            transacted.session().commit();
            for (var traffic : streams.keySet()) {
                traffic.awaitProgress();
                streams.get(traffic).verify(traffic.finish());
            }
        });
        receiver.close();
        expectEmpty(test.connect().consumer(test.queue));
        expectOnly(test.connect().consumer(test.output), List.of(1));
    }

    public static void clientOfAKilledLeaderResumes(Fixture test) throws Exception {
        killOwnNode(test, test.leader(), "leader");
    }

    public static void clientOfAKilledFollowerResumes(Fixture test) throws Exception {
        killOwnNode(test, (test.leader() + 1) % Fixture.NODES.size(), "follower");
    }

    private static void killOwnNode(Fixture test, int node, String role) throws Exception {
        // This client has no failover URI, so the broker must release its deliveries and its temporary queue.
        var lost = test.connect(Fixture.factory(node), Session.CLIENT_ACKNOWLEDGE);
        var temporary = new JmsQueue(lost.session().createTemporaryQueue().getQueueName());
        lost.fill(test.output);
        expect(lost.consumer(test.output), numbers(0, BACKLOG));
        var traffic = test.own(new Traffic(test.connect(Fixture.failover(node, test.clientId())), test.queue));
        traffic.awaitProgress();
        test.withoutNode(node, () -> {
            traffic.awaitProgress();
            var sent = traffic.finish();
            System.out.println("measured jms_pause_ms_after_" + role + "_kill " + traffic.longestSendMs());
            var survivor = test.connect(Fixture.factory(node + 1));
            expectOnly(survivor.consumer(test.queue), sent);
            expectOnly(survivor.consumer(test.output), numbers(0, BACKLOG));
            test.awaitDeletion(temporary.getQueueName());
        });
    }
}
