package raftmq.differential;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.springframework.jms.listener.SessionAwareMessageListener;

/** Passes events from listeners to the scenario. As a listener, it records the body of each message. */
final class Inbox implements SessionAwareMessageListener<Message> {
    private final BlockingQueue<String> events = new LinkedBlockingQueue<>();

    @Override
    public void onMessage(Message message, Session session) throws JMSException {
        add(Observations.body(message));
    }

    void add(String event) {
        events.add(event);
    }

    /** Waits for the next event. A timeout is a failure, so that two brokers cannot agree by delivering nothing. */
    String take() {
        return take(1).get(0);
    }

    List<String> take(int count) {
        var taken = new ArrayList<String>();
        while (taken.size() < count) {
            taken.add(next(taken));
        }
        return taken;
    }

    /** Returns the events up to and including {@code last}. */
    List<String> takeThrough(String last) {
        var taken = new ArrayList<String>();
        while (!taken.contains(last)) {
            taken.add(next(taken));
        }
        return taken;
    }

    /** Returns the remaining events without waiting. */
    List<String> rest() {
        var taken = new ArrayList<String>();
        events.drainTo(taken);
        return taken;
    }

    private String next(List<String> taken) {
        try {
            var event = events.poll(Client.TIMEOUT_MS, TimeUnit.MILLISECONDS);
            if (event == null) {
                throw new IllegalStateException("nothing arrived after " + Observations.ranges(taken));
            }
            return event;
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }
}
