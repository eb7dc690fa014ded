package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.resultOrRejection;
import static raftmq.differential.Text.text;

import jakarta.jms.Destination;
import jakarta.jms.Session;
import java.util.List;
import java.util.function.BiFunction;

/** Delays and expiry. */
final class Times {
    private static final long DELAY_MS = 3_000;

    public static Object deliveryDelay(Fixture test) throws Exception {
        return observeDelay(test, test.queue, Text::deliveryDelay);
    }

    public static Object deliveryDelayOnTopic(Fixture test) throws Exception {
        return observeDelay(test, test.topic, Text::deliveryDelay);
    }

    public static Object scheduledDelayProperty(Fixture test) throws Exception {
        return observeDelay(test, test.queue, (message, delayMs) -> message.with("AMQ_SCHEDULED_DELAY", delayMs));
    }

    public static Object scheduledDeliveryProperty(Fixture test) throws Exception {
        return observeDelay(test, test.queue,
                (message, delayMs) -> message.with("_AMQ_SCHED_DELIVERY", System.currentTimeMillis() + delayMs));
    }

    /** Sends a scheduled message and a plain one. Reports when the first arrives, and with which properties. */
    private static Object observeDelay(Fixture test, Destination destination, BiFunction<Text, Long, Text> schedule)
            throws Exception {
        var consumer = test.client.session(Session.AUTO_ACKNOWLEDGE).createConsumer(destination);
        for (long delayMs = DELAY_MS; delayMs < Client.TIMEOUT_MS; delayMs *= 2) {
            long due = System.currentTimeMillis() + delayMs;
            test.client.send(destination, schedule.apply(text("scheduled"), delayMs), text("plain"));
            var message = consumer.receive(Client.TIMEOUT_MS);
            boolean isOvertaken = body(message).equals("plain");
            if (isOvertaken) {
                message = consumer.receive(Client.TIMEOUT_MS);
            }
            boolean isEarly = System.currentTimeMillis() < due;
            if (isEarly || isOvertaken) {
                return body(message) + (isEarly ? " arrives early" : " arrives when due") + " with "
                        + Contents.properties(message).keySet().stream().filter(name -> name.contains("AMQ")).toList();
            }
            // The sends took longer than the delay, so this round proves nothing.
            body(consumer.receive(Client.TIMEOUT_MS));
        }
        throw new IllegalStateException("the scheduled message holds up the plain one");
    }

    public static Object expiredMessageIsNotDelivered(Fixture test) throws Exception {
        return consumeAfterExpiry(test) + ", dead letters " + test.peer.leftovers(test.deadLetters, test.ownMessages());
    }

    public static Object expiryQueue(Fixture test) throws Exception {
        consumeAfterExpiry(test);
        return resultOrRejection("deadline", () -> {
            var message = test.client.template(DELAY_MS).receiveSelected(Broker.EXPIRY_QUEUE, test.ownMessages());
            return message == null ? "nothing" : body(message);
        });
    }

    private static List<String> consumeAfterExpiry(Fixture test) throws Exception {
        test.client.send(test.queue, text("expired").timeToLive(500), text("valid").timeToLive(3_600_000));
        // The arrival of this message shows that the time to live has passed.
        test.client.send(test.output, text("timer").deliveryDelay(1_000));
        test.client.receive(test.output);
        // By default, the client would hide an expired message that the broker delivers.
        var factory = test.client.factory("&jms.localMessageExpiry=false");
        return test.client.inbox(test.queue, container -> container.setConnectionFactory(factory)).takeThrough("valid");
    }
}
