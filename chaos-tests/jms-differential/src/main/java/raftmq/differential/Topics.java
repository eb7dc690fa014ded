package raftmq.differential;

import static raftmq.differential.Observations.body;
import static raftmq.differential.Observations.delivery;
import static raftmq.differential.Observations.ranges;
import static raftmq.differential.Observations.sortedRanges;
import static raftmq.differential.Text.numbers;
import static raftmq.differential.Text.text;

import jakarta.jms.JMSException;
import java.util.List;
import java.util.function.Consumer;
import org.springframework.jms.listener.DefaultMessageListenerContainer;

/** Subscriptions of all kinds. */
final class Topics {
    public static Object subscribersReceiveOnlyNewMessages(Fixture test) throws Exception {
        test.client.send(test.topic, text("old"));
        var all = test.client.inbox(test.topic);
        var selected = test.peer.inbox(test.topic, container -> container.setMessageSelector("important"));
        test.client.send(test.topic, text("new"), text("last").with("important", true));
        return List.of(all.takeThrough("last"), selected.takeThrough("last"));
    }

    /** The subscriber returns through another broker group. */
    public static Object durableSubscriberCatchesUp(Fixture test) throws Exception {
        var inbox = new Inbox();
        var container = test.client.listen(test.topic, inbox, durable(test));
        test.client.send(test.topic, text("online"));
        var before = inbox.take();
        container.shutdown();
        test.client.sendInTransaction(test.topic, numbers(20));
        test.peer.listen(test.topic, inbox, durable(test));
        test.client.send(test.topic, text("last"));
        return before + ", then " + ranges(inbox.takeThrough("last"));
    }

    public static Object sharedDurableSubscriptionsCatchUp(Fixture test) throws Exception {
        var billing = sharedDurable(test.name + ".billing");
        var shipping = sharedDurable(test.name + ".shipping");
        test.client.listen(test.topic, new Inbox(), billing).shutdown();
        test.client.listen(test.topic, new Inbox(), shipping).shutdown();
        test.client.sendInTransaction(test.topic, numbers(30));
        var billed = new Inbox();
        var containers =
                List.of(test.client.listen(test.topic, billed, billing), test.peer.listen(test.topic, billed, billing));
        var observed = List.of(sortedRanges(billed.take(30)), ranges(test.peer.inbox(test.topic, shipping).take(30)));
        containers.forEach(DefaultMessageListenerContainer::shutdown);
        return observed + ", repeated " + billed.rest();
    }

    public static Object rollbackAffectsOnlyItsSubscription(Fixture test) throws Exception {
        var failing = new Inbox();
        test.client.listen(test.topic, (message, session) -> {
            failing.add(delivery(message));
            Redelivery.failIf(!message.getJMSRedelivered());
        }, durable(test));
        var healthy = new Inbox();
        test.client.listen(test.topic, (message, session) -> healthy.add(delivery(message)));
        test.peer.send(test.topic, text("event"));
        return List.of(failing.take(2), healthy.take(1), healthy.rest());
    }

    public static Object durableSubscriberPassesPoisonMessage(Fixture test) throws Exception {
        var processed = new Inbox();
        var container = test.client.listen(test.topic, (message, session) -> {
            Redelivery.failIf(body(message).equals("poison"));
            processed.add(delivery(message));
        }, durable(test));
        test.peer.send(test.topic, text("poison"), text("next"));
        var observed = processed.take();
        container.shutdown();
        var inbox = test.client.inbox(test.topic, durable(test));
        test.peer.send(test.topic, text("last"));
        return observed + ", then " + inbox.takeThrough("last");
    }

    public static Object unsubscribeDiscardsBacklog(Fixture test) throws Exception {
        test.client.listen(test.topic, new Inbox(), durable(test)).shutdown();
        test.client.send(test.topic, text("old"));
        try (var connection = test.client.connect(test.name)) {
            connection.createSession().unsubscribe(test.name);
        }
        var inbox = test.client.inbox(test.topic, durable(test));
        test.client.send(test.topic, text("new"));
        return inbox.takeThrough("new");
    }

    public static Object newSelectorReplacesSubscription(Fixture test) throws Exception {
        var original = durable(test).andThen(container -> container.setMessageSelector("level > 1"));
        test.client.listen(test.topic, new Inbox(), original).shutdown();
        test.client.send(test.topic, text("old").with("level", 5));
        var changed = durable(test).andThen(container -> container.setMessageSelector("level > 2"));
        var inbox = test.client.inbox(test.topic, changed);
        test.client.send(test.topic, text("skipped").with("level", 2), text("new").with("level", 3));
        return inbox.takeThrough("new");
    }

    public static Object clientIdIsExclusive(Fixture test) throws Exception {
        test.peer.connect(test.name);
        try {
            test.client.connect(test.name);
            return "accepted twice";
        } catch (JMSException error) {
            return error.getClass().getSimpleName();
        }
    }

    /** Returns the settings of the scenario's unshared durable subscription. */
    static Consumer<DefaultMessageListenerContainer> durable(Fixture test) {
        return container -> {
            container.setClientId(test.name);
            container.setDurableSubscriptionName(test.name);
        };
    }

    private static Consumer<DefaultMessageListenerContainer> sharedDurable(String name) {
        return container -> {
            container.setSubscriptionShared(true);
            container.setDurableSubscriptionName(name);
        };
    }
}
