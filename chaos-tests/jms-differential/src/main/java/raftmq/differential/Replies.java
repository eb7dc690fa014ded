package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.delivery;
import static raftmq.differential.Text.text;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jms.annotation.EnableJms;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;
import org.springframework.jms.core.JmsTemplate;

/** Requests and replies. */
final class Replies {
    public static Object annotatedListenerAnswersSendAndReceive(Fixture test) throws Exception {
        var containers = new DefaultJmsListenerContainerFactory();
        containers.setConnectionFactory(test.client.factory);
        containers.setSessionTransacted(true);
        var context = test.client.closeLater(new AnnotationConfigApplicationContext());
        context.getBeanFactory().registerSingleton("jmsListenerContainerFactory", containers);
        context.getBeanFactory().registerSingleton("requests", test.name);
        context.registerBean(Responder.class, Responder::new);
        context.refresh();
        return List.of(body(request(test.client.template, test.queue, "one")),
                body(request(test.client.template, test.queue, "two")),
                body(request(test.peer.template, test.queue, "three")));
    }

    @EnableJms
    public static class Responder {
        @JmsListener(destination = "#{@requests}")
        public String answer(String request) {
            return request.toUpperCase(Locale.ROOT);
        }
    }

    /** The requester collects the replies from a permanent queue, in the opposite order of its requests. */
    public static Object repliesAreSelectedByCorrelationId(Fixture test) throws Exception {
        test.peer.listen(test.queue, Replies::reply);
        var session = test.client.session(Session.AUTO_ACKNOWLEDGE);
        var producer = session.createProducer(test.queue);
        var ids = new ArrayDeque<String>();
        for (var body : List.of("one", "two", "three")) {
            var request = session.createTextMessage(body);
            request.setJMSReplyTo(test.output);
            producer.send(request);
            ids.push(request.getJMSMessageID());
        }
        var replies = new ArrayList<String>();
        for (var id : ids) {
            replies.add(body(test.client.template.receiveSelected(test.output, "JMSCorrelationID = '" + id + "'")));
        }
        return replies;
    }

    public static Object replyArrivesOnTemporaryTopic(Fixture test) throws Exception {
        test.peer.listen(test.queue, Replies::reply);
        var session = test.client.session(Session.AUTO_ACKNOWLEDGE);
        var replies = session.createTemporaryTopic();
        var consumers = List.of(session.createConsumer(replies), session.createConsumer(replies));
        var request = session.createTextMessage("request");
        request.setJMSReplyTo(replies);
        session.createProducer(test.queue).send(request);
        return List.of(body(consumers.get(0).receive(Client.TIMEOUT_MS)),
                body(consumers.get(1).receive(Client.TIMEOUT_MS)));
    }

    public static Object lateReplyOfTransactedListener(Fixture test) throws Exception {
        return lateReply(test, true, test.client.template(Client.QUIET_MS));
    }

    public static Object lateReplyWithoutTransaction(Fixture test) throws Exception {
        return lateReply(test, false, test.client.template(Client.QUIET_MS));
    }

    /** Without a cache, the template closes its connection after the timeout. */
    public static Object lateReplyToClosedConnection(Fixture test) throws Exception {
        var template = new JmsTemplate(test.peer.factory);
        template.setReceiveTimeout(Client.QUIET_MS);
        return lateReply(test, true, template);
    }

    /** The responder keeps its producer, as a cache does, while the requester deletes the temporary queue. */
    public static Object lateReplyThroughOpenProducer(Fixture test) throws Exception {
        var replies = test.peer.session(Session.AUTO_ACKNOWLEDGE).createTemporaryQueue();
        test.peer.template.convertAndSend(test.queue, "request", request -> {
            request.setJMSReplyTo(replies);
            return request;
        });
        var session = test.client.session(Session.SESSION_TRANSACTED);
        var request = session.createConsumer(test.queue).receive(Client.TIMEOUT_MS);
        var producer = session.createProducer(request.getJMSReplyTo());
        replies.delete();
        text("late").send(session, producer);
        text("audit").send(session, session.createProducer(test.output));
        session.commit();
        return test.client.receive(test.output);
    }

    /** The listener answers the first request only after {@code impatient} has deleted its temporary queue. */
    private static Object lateReply(Fixture test, boolean isTransacted, JmsTemplate impatient) throws Exception {
        var timedOut = new CompletableFuture<Void>();
        var events = new Inbox();
        test.client.listen(test.queue, (message, session) -> {
            events.add(delivery(message));
            timedOut.join();
            reply(message, session);
        }, container -> {
            container.setSessionTransacted(isTransacted);
            container.setErrorHandler(error -> events.add(error.toString()));
            container.setExceptionListener(error -> events.add(error.toString()));
        });
        try {
            request(impatient, test.queue, "late");
        } finally {
            timedOut.complete(null);
        }
        return body(request(test.client.template, test.queue, "next")) + " after " + events.rest();
    }

    private static Message request(JmsTemplate template, Queue queue, String body) {
        return template.sendAndReceive(queue, session -> session.createTextMessage(body));
    }

    private static void reply(Message request, Session session) throws JMSException {
        var reply = session.createTextMessage("reply to " + body(request));
        reply.setJMSCorrelationID(request.getJMSMessageID());
        try (var producer = session.createProducer(request.getJMSReplyTo())) {
            producer.send(reply);
        }
    }
}
