package raftmq.jms;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.function.IntPredicate;
import java.util.stream.IntStream;

/** Assertions and waits. Most scenarios send text messages whose bodies are consecutive numbers. */
final class Checks {
    /** A number of messages that exceeds two of the broker's batches of 256. */
    static final int BACKLOG = 600;
    static final long TIMEOUT_MS = Long.parseLong(System.getenv().getOrDefault("JMS_TIMEOUT_MS", "30000"));

    interface Action {
        void run() throws Exception;
    }

    static void check(boolean condition, String failure) {
        if (!condition) {
            throw new AssertionError(failure);
        }
    }

    static void equal(Object expected, Object actual) {
        check(Objects.deepEquals(expected, actual), "expected " + expected + ", but got " + actual);
    }

    static void equal(List<?> expected, List<?> actual) {
        for (int index = 0; index < Math.min(expected.size(), actual.size()); index++) {
            check(expected.get(index).equals(actual.get(index)),
                    "expected " + expected.get(index) + " at index " + index + ", but got " + actual.get(index));
        }
        check(expected.size() == actual.size(), "expected " + expected.size() + " items, but got " + actual.size());
    }

    /** Returns the exception that the action must throw. A timeout of the client is not a refusal. */
    static Exception fails(Class<? extends Exception> type, Action action) throws Exception {
        try {
            action.run();
        } catch (Exception error) {
            if (!type.isInstance(error) || error.getClass().getSimpleName().contains("TimedOut")) {
                throw error;
            }
            return error;
        }
        throw new AssertionError("expected " + type.getSimpleName() + ", but the call succeeded");
    }

    /** Repeats the action until it succeeds, and throws its last failure after the timeout. */
    static void eventually(Action action) throws Exception {
        long deadline = System.nanoTime() + TIMEOUT_MS * 1_000_000;
        while (true) {
            try {
                action.run();
                return;
            } catch (JMSException | AssertionError error) {
                if (System.nanoTime() > deadline) {
                    throw error;
                }
                Thread.sleep(50);
            }
        }
    }

    static Future<Void> background(Action action) {
        var task = new FutureTask<Void>(() -> {
            action.run();
            return null;
        });
        new Thread(task).start();
        return task;
    }

    static <T> T poll(BlockingQueue<T> events) throws InterruptedException {
        var event = events.poll(TIMEOUT_MS, TimeUnit.MILLISECONDS);
        check(event != null, "no event arrived within " + TIMEOUT_MS + " ms");
        return event;
    }

    static Message next(MessageConsumer consumer) throws JMSException {
        long start = System.nanoTime();
        var message = consumer.receive(TIMEOUT_MS);
        check(message != null, "no message arrived within " + TIMEOUT_MS + " ms");
        // The client drains the link after the timeout, which would hide a missed wake-up.
        check(System.nanoTime() - start < TIMEOUT_MS * 1_000_000, "the message arrived only after a drain");
        return message;
    }

    static List<Integer> take(MessageConsumer consumer, int count) throws JMSException {
        var received = new ArrayList<Integer>();
        try {
            while (received.size() < count) {
                received.add(Integer.valueOf(next(consumer).getBody(String.class)));
            }
        } catch (AssertionError error) {
            throw new AssertionError("after " + received.size() + " of " + count + ", " + error.getMessage(), error);
        }
        return received;
    }

    static void expect(MessageConsumer consumer, List<Integer> expected) throws JMSException {
        equal(expected, take(consumer, expected.size()));
    }

    static void expectOnly(MessageConsumer consumer, List<Integer> expected) throws JMSException {
        expect(consumer, expected);
        expectEmpty(consumer);
    }

    /** Needs no wait, because the client drains the link before it reports that there is no message. */
    static void expectEmpty(MessageConsumer consumer) throws JMSException {
        var message = consumer.receiveNoWait();
        if (message != null) {
            throw new AssertionError("received the unexpected message " + message.getBody(Object.class));
        }
    }

    static List<Integer> numbers(int start, int end) {
        return IntStream.range(start, end).boxed().toList();
    }

    /** Returns the numbers of a backlog that match the condition. */
    static List<Integer> numbers(IntPredicate condition) {
        return IntStream.range(0, BACKLOG).filter(condition).boxed().toList();
    }

    static List<Integer> sorted(List<Integer> values) {
        return values.stream().sorted().toList();
    }
}
