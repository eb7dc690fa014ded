package raftmq.differential;

import jakarta.jms.JMSException;
import jakarta.jms.Message;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.Callable;
import org.springframework.jms.JmsException;

/** Describes messages and errors briefly. */
final class Observations {
    /** Returns the body of a text message. A missing message is a failure. */
    static String body(Message message) throws JMSException {
        if (message == null) {
            throw new IllegalStateException("no message arrived");
        }
        return message.getBody(String.class);
    }

    /** Returns the body and the delivery count, such as {@code order#2 redelivered}. */
    static String delivery(Message message) throws JMSException {
        return body(message) + "#" + message.getIntProperty("JMSXDeliveryCount")
                + (message.getJMSRedelivered() ? " redelivered" : "");
    }

    /** Abbreviates each run of consecutive numbers, as in {@code [urgent, 0..99]}. */
    static List<String> ranges(List<String> bodies) {
        var ranges = new ArrayList<String>();
        int first = 0;
        for (int index = 0; index < bodies.size(); index++) {
            if (index + 1 == bodies.size() || !isSuccessor(bodies.get(index), bodies.get(index + 1))) {
                ranges.add(first == index ? bodies.get(index) : bodies.get(first) + ".." + bodies.get(index));
                first = index + 1;
            }
        }
        return ranges;
    }

    /** Like {@link #ranges}, for numbers whose order is not specified. */
    static List<String> sortedRanges(List<String> numbers) {
        return ranges(numbers.stream().sorted(Comparator.comparing(Integer::valueOf)).toList());
    }

    private static boolean isSuccessor(String previous, String next) {
        return previous.matches("\\d+") && next.equals(Integer.toString(Integer.parseInt(previous) + 1));
    }

    /**
     * Returns the result of an action that a broker may reject, or else the type of the JMS exception. The text of the
     * exception is included only if it lacks the {@code advice}, so that other changes of its wording do not matter.
     */
    static Object resultOrRejection(String advice, Callable<?> action) throws Exception {
        try {
            return action.call();
        } catch (JMSException | JmsException error) {
            var cause = error instanceof JmsException && error.getCause() != null ? error.getCause() : error;
            var text = cause.getMessage();
            return cause.getClass().getSimpleName() + (text.contains(advice) ? " with '" + advice + "'" : ": " + text);
        }
    }
}
