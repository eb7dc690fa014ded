package raftmq.jms;

import static raftmq.jms.Checks.BACKLOG;
import static raftmq.jms.Checks.poll;

import jakarta.jms.CompletionListener;
import jakarta.jms.Connection;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** A started connection with one session. */
record Client(Connection connection, Session session) {
    interface Decorator {
        void apply(Message message, int number) throws JMSException;
    }

    /** Records the outcomes of asynchronous sends: the message, or else the exception. */
    private record Outcomes(BlockingQueue<Object> events) implements CompletionListener {
        @Override
        public void onCompletion(Message message) {
            events.add(message);
        }

        @Override
        public void onException(Message message, Exception error) {
            events.add(error);
        }
    }

    MessageConsumer consumer(Destination destination) throws JMSException {
        return session.createConsumer(destination);
    }

    MessageConsumer consumer(Destination destination, String selector) throws JMSException {
        return session.createConsumer(destination, selector);
    }

    MessageProducer producer(Destination destination) throws JMSException {
        return session.createProducer(destination);
    }

    /** Returns a message that has the number as its text and as its property "number". */
    Message message(int number) throws JMSException {
        var message = session.createTextMessage(Integer.toString(number));
        message.setIntProperty("number", number);
        return message;
    }

    void send(Destination destination, int number) throws JMSException {
        try (var producer = producer(destination)) {
            producer.send(message(number));
        }
    }

    void fill(Destination destination) throws Exception {
        fill(destination, (message, number) -> { });
    }

    /** Sends a backlog asynchronously, and waits until the broker has confirmed every message. */
    void fill(Destination destination, Decorator decorator) throws Exception {
        var outcomes = new Outcomes(new LinkedBlockingQueue<>());
        var producer = producer(destination);
        for (int number = 0; number < BACKLOG; number++) {
            var message = message(number);
            decorator.apply(message, number);
            producer.send(message, outcomes);
        }
        for (int count = 0; count < BACKLOG; count++) {
            if (poll(outcomes.events()) instanceof Exception error) {
                throw error;
            }
        }
        producer.close();
    }

    List<Integer> browse(Queue queue, String selector) throws JMSException {
        var listed = new ArrayList<Integer>();
        try (var browser = session.createBrowser(queue, selector)) {
            var messages = browser.getEnumeration();
            while (messages.hasMoreElements()) {
                listed.add(((Message) messages.nextElement()).getIntProperty("number"));
            }
        }
        return listed;
    }

    void close() throws JMSException {
        connection.close();
    }
}
