package raftmq.joram;

import java.util.List;
import java.util.concurrent.Executors;
import java.util.stream.Stream;
import org.junit.runner.JUnitCore;
import org.junit.runner.Result;

/** Runs the JORAM test classes whose names contain one of the arguments, or else all of them. */
public final class Main {
    private static final int TEST_COUNT = 196;
    /** These classes share fixed client ids, so they run one at a time. */
    private static final List<String> SERIAL = List.of("connection.TopicConnectionTest", "session.TopicSessionTest",
            "session.UnifiedSessionTest", "topic.TemporaryTopicTest");
    private static final List<String> PARALLEL = List.of("connection.ConnectionTest", "message.MessageBodyTest",
            "message.MessageDefaultTest", "message.MessageTypeTest", "message.headers.MessageHeaderTest",
            "message.properties.JMSXPropertyTest", "message.properties.MessagePropertyConversionTest",
            "message.properties.MessagePropertyTest", "queue.QueueBrowserTest", "queue.TemporaryQueueTest",
            "selector.SelectorSyntaxTest", "selector.SelectorTest", "session.QueueSessionTest", "session.SessionTest");

    public static void main(String[] filters) throws Exception {
        var serial = Executors.newSingleThreadExecutor();
        var parallel = Executors.newFixedThreadPool(6);
        var results = Stream.concat(SERIAL.stream(), PARALLEL.stream())
                .filter(name -> filters.length == 0 || Stream.of(filters).anyMatch(name::contains))
                .map(name -> (SERIAL.contains(name) ? serial : parallel).submit(() -> run(name)))
                .toList();
        serial.shutdown();
        parallel.shutdown();
        int total = 0;
        int failed = 0;
        for (var result : results) {
            total += result.get().getRunCount();
            failed += result.get().getFailureCount();
        }
        System.out.println(total - failed + " of " + total + " JORAM tests passed");
        boolean isComplete = filters.length == 0 ? total == TEST_COUNT : total > 0;
        System.exit(failed == 0 && isComplete ? 0 : 1);
    }

    private static Result run(String name) throws ClassNotFoundException {
        var result = new JUnitCore().run(Class.forName("org.objectweb.jtests.jms.conform." + name));
        for (var failure : result.getFailures()) {
            System.out.println("FAIL " + failure);
            System.err.println(failure.getTrace());
        }
        if (result.wasSuccessful()) {
            System.out.println("PASS " + name + " (" + result.getRunTime() + " ms)");
        }
        return result;
    }
}
