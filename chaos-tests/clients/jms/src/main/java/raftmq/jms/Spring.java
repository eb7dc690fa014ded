package raftmq.jms;

import static raftmq.jms.Checks.BACKLOG;
import static raftmq.jms.Checks.TIMEOUT_MS;
import static raftmq.jms.Checks.check;
import static raftmq.jms.Checks.equal;
import static raftmq.jms.Checks.expectEmpty;
import static raftmq.jms.Checks.expectOnly;
import static raftmq.jms.Checks.numbers;
import static raftmq.jms.Checks.sorted;
import static raftmq.jms.Checks.take;

import jakarta.jms.JMSException;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jms.annotation.EnableJms;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;
import org.springframework.jms.core.JmsTemplate;

/** Spring's JmsTemplate and listener container. */
final class Spring {
    /** Each call opens a connection and prefetches the backlog. There are more calls than delivery attempts. */
    public static void templateWithoutCachingCountsNoAttempts(Fixture test) throws Exception {
        test.connect().fill(test.queue);
        var template = new JmsTemplate(Fixture.factory(1));
        template.setReceiveTimeout(TIMEOUT_MS);
        int calls = 20;
        for (int number = 0; number < calls; number++) {
            template.convertAndSend(test.name, Integer.toString(BACKLOG + number));
            var message = template.receive(test.name);
            check(message != null, "message " + number + " did not arrive");
            equal(number, message.getIntProperty("number"));
            equal(1, message.getIntProperty("JMSXDeliveryCount"));
        }
        expectOnly(test.connect().consumer(test.queue), numbers(calls, BACKLOG + calls));
    }

    public static void transactedListenerHasOneOutputPerInput(Fixture test) throws Exception {
        var client = test.connect();
        client.fill(test.queue);
        var failures = new AtomicInteger();
        var containers = new DefaultJmsListenerContainerFactory();
        containers.setConnectionFactory(Fixture.factory(1, "jms.prefetchPolicy.all=20"));
        containers.setSessionTransacted(true);
        containers.setConcurrency("4-4");
        containers.setErrorHandler(error -> failures.incrementAndGet());
        var outputs = client.consumer(test.output);
        try (var context = new AnnotationConfigApplicationContext()) {
            context.getBeanFactory().registerSingleton("jmsListenerContainerFactory", containers);
            context.getBeanFactory().registerSingleton("input", test.name);
            context.registerBean(Listener.class, () -> new Listener(test.output));
            context.refresh();
            equal(numbers(0, BACKLOG), sorted(take(outputs, BACKLOG)));
        }
        equal(BACKLOG / 100, failures.get());
        expectEmpty(outputs);
        expectEmpty(client.consumer(test.queue));
    }

    /** Forwards each message, and then fails the first delivery of every hundredth. */
    @EnableJms
    public record Listener(Queue output) {
        @JmsListener(destination = "#{@input}")
        public void forward(TextMessage message, Session session) throws JMSException {
            try (var producer = session.createProducer(output)) {
                producer.send(session.createTextMessage(message.getText()));
            }
            if (message.getIntProperty("number") % 100 == 0 && !message.getJMSRedelivered()) {
                throw new IllegalStateException("the first delivery fails");
            }
        }
    }
}
