package raftmq.jms;

import static raftmq.jms.Checks.check;
import static raftmq.jms.Checks.equal;
import static raftmq.jms.Checks.poll;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** Receives and acknowledges numbered messages while a scenario injects faults. */
final class Inbox {
    private final BlockingQueue<Message> messages = new LinkedBlockingQueue<>();

    Inbox(MessageConsumer consumer) throws JMSException {
        consumer.setMessageListener(messages::add);
    }

    /** Checks that exactly these numbers arrive, in this order. */
    void verify(List<Integer> expected) throws Exception {
        for (var number : expected) {
            equal(number, poll(messages).getIntProperty("number"));
        }
        check(messages.isEmpty(), messages.size() + " further messages arrived");
    }
}
