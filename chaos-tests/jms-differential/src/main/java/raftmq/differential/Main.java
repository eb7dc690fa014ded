package raftmq.differential;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.stream.Stream;

/**
 * Runs the scenarios against one broker, and prints {@code name: observation} for each that completes. A scenario is a
 * public static method of a suite. The arguments are the client addresses of RaftMQ's home broker group and of
 * another broker group. Without arguments, the program starts Artemis.
 */
public final class Main {
    private static final List<Class<?>> SUITES = List.of(Queues.class, Redelivery.class, Replies.class,
            Priorities.class, Topics.class, Times.class, Contents.class, Names.class, VendorFeatures.class);
    private static final int CONCURRENT_SCENARIOS = 6;

    public static void main(String[] addresses) throws Exception {
        var broker = addresses.length == 0 ? Broker.startArtemis() : Broker.raftMq(addresses[0], addresses[1]);
        var filter = System.getenv().getOrDefault("SCENARIOS", "");
        var runs = SUITES.stream()
                .flatMap(suite -> Stream.of(suite.getMethods()).sorted(Comparator.comparing(Method::getName)))
                .filter(method -> Modifier.isStatic(method.getModifiers()) && name(method).contains(filter))
                .<Callable<Boolean>>map(scenario -> () -> run(scenario, broker))
                .toList();
        boolean allCompleted = true;
        for (var result : Executors.newFixedThreadPool(CONCURRENT_SCENARIOS).invokeAll(runs)) {
            allCompleted &= result.get();
        }
        System.exit(allCompleted ? 0 : 1);
    }

    private static String name(Method scenario) {
        return scenario.getDeclaringClass().getSimpleName() + "." + scenario.getName();
    }

    private static boolean run(Method scenario, Broker broker) {
        long start = System.nanoTime();
        try (var test = new Fixture(broker, name(scenario))) {
            System.out.println(name(scenario) + ": " + scenario.invoke(null, test));
            System.err.printf("%s took %d ms%n", name(scenario), (System.nanoTime() - start) / 1_000_000);
            return true;
        } catch (Exception error) {
            var cause = error instanceof InvocationTargetException ? error.getCause() : error;
            System.out.println("FAIL " + name(scenario) + " threw " + cause.toString().replace('\n', ' '));
            cause.printStackTrace();
            return false;
        }
    }
}
