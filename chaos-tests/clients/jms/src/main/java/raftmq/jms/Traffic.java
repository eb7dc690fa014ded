package raftmq.jms;

import static raftmq.jms.Checks.background;
import static raftmq.jms.Checks.check;
import static raftmq.jms.Checks.eventually;
import static raftmq.jms.Checks.numbers;

import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import java.util.List;
import java.util.concurrent.Future;

/** Sends consecutive numbers synchronously from its own thread. It repeats no send, so any error fails the scenario. */
final class Traffic implements AutoCloseable {
    private static final int PROGRESS_MESSAGES = 100;

    private final Future<Void> sender;
    private volatile boolean isStopped;
    private volatile int count;
    private volatile long longestSendMs;

    Traffic(Client client, Destination destination) throws JMSException {
        var producer = client.producer(destination);
        sender = background(() -> {
            while (!isStopped) {
                long start = System.nanoTime();
                producer.send(client.message(count));
                longestSendMs = Math.max(longestSendMs, (System.nanoTime() - start) / 1_000_000);
                count++;
            }
        });
    }

    void awaitProgress() throws Exception {
        int target = count + PROGRESS_MESSAGES;
        eventually(() -> check(count >= target || sender.isDone(), "the sends stalled at message " + count));
        if (sender.isDone()) {
            sender.get();
        }
    }

    /** Stops sending, and returns the numbers that the broker has confirmed. */
    List<Integer> finish() throws Exception {
        close();
        sender.get();
        return numbers(0, count);
    }

    long longestSendMs() {
        return longestSendMs;
    }

    @Override
    public void close() {
        isStopped = true;
    }
}
