import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.LongAdder;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import org.HdrHistogram.AtomicHistogram;

/**
 * A producer and several services, each of which is a consumer group with one push consumer.
 *
 * <p>The services subscribe to consecutive topics, and the producer sends to all topics in turn. A message is outstanding
 * until every service that subscribes to its topic has received it.
 */
final class Application {
    private static final int SENDER_THREADS = 32;
    /** Without a fixed rate, the senders wait at this backlog, so that the rate is one that the consumers sustain. */
    private static final int OUTSTANDING_MAX = 2000;
    private static final long BACKLOG_PAUSE_NS = 10_000_000;
    private static final long NS_PER_S = 1_000_000_000;

    /** The time at which a message was due, and the services that have not received it. */
    private record Outstanding(long dueNs, BitSet services) {}

    /** The measurements of one call of {@link #run}. */
    private static final class Phase {
        final LongAdder acknowledged = new LongAdder();
        final LongAdder completed = new LongAdder();
        final LongAdder errors = new LongAdder();
        final AtomicHistogram latenciesUs = new AtomicHistogram(Load.LATENCY_US_MAX, 3);

        void recordLatency(long dueNs) {
            latenciesUs.recordValue(Math.min((System.nanoTime() - dueNs) / 1000, Load.LATENCY_US_MAX));
        }
    }

    private final ApplicationClients clients;
    private final List<String> topics;
    private final List<String> groups;
    /** The services that subscribe to each topic. */
    private final List<BitSet> subscribers;
    private final Map<Long, Outstanding> outstanding = new ConcurrentHashMap<>();
    private final AtomicLong nextNumber = new AtomicLong();
    private final byte[] body = new byte[1024];
    private volatile Phase phase = new Phase();

    Application(ApplicationClients clients, int topicCount, int serviceCount, int topicsPerService) {
        this.clients = clients;
        String prefix = Long.toString(System.currentTimeMillis(), Character.MAX_RADIX);
        topics = IntStream.range(0, topicCount).mapToObj(number -> prefix + "-topic-" + number).toList();
        groups = IntStream.range(0, serviceCount).mapToObj(number -> prefix + "-service-" + number).toList();
        subscribers = topics.stream().map(topic -> new BitSet()).toList();
        for (int subscription = 0; subscription < serviceCount * topicsPerService; subscription++) {
            subscribers.get(subscription % topicCount).set(subscription / topicsPerService);
        }
        new Random().nextBytes(body);
    }

    /** Sends one message to each topic, and measures the time from starting the services until they have received them. */
    Map<String, Object> start(int queuesPerBroker, double waitS) throws Exception {
        clients.define(topics, groups, queuesPerBroker);
        Load.retry(() -> clients.startProducer(topics));
        for (int topic = 0; topic < topics.size(); topic++) {
            long number = nextNumber.getAndIncrement();
            Load.retry(() -> send(number, System.nanoTime()));
        }
        long startedNs = System.nanoTime();
        for (int index = 0; index < groups.size(); index++) {
            int service = index;
            List<String> subscribed = IntStream.range(0, topics.size())
                .filter(topic -> subscribers.get(topic).get(service))
                .mapToObj(topics::get)
                .toList();
            clients.startConsumer(service, groups.get(service), subscribed, received -> receive(service, received.getLong()));
        }
        int unserved = awaitDeliveries(waitS);
        return Map.of("start_s", (System.nanoTime() - startedNs) / 1e9, "unserved", unserved);
    }

    /** Sends at a fixed rate, or as fast as the services consume if the rate is 0, and then waits for the deliveries. */
    Map<String, Object> run(int perSecond, double seconds, double waitS) throws Exception {
        Phase measured = new Phase();
        phase = measured;
        long startedNs = System.nanoTime();
        long endNs = startedNs + (long) (seconds * NS_PER_S);
        var turns = new AtomicLong();
        Callable<Void> sender = () -> {
            while (true) {
                long dueNs = perSecond == 0 ? awaitRoom(endNs) : startedNs + turns.getAndIncrement() * NS_PER_S / perSecond;
                if (dueNs >= endNs) {
                    return null;
                }
                Load.parkUntil(dueNs);
                try {
                    send(nextNumber.getAndIncrement(), dueNs);
                    measured.acknowledged.increment();
                } catch (Exception error) {
                    measured.errors.increment();
                }
            }
        };
        Load.THREADS.invokeAll(Collections.nCopies(SENDER_THREADS, sender));
        Map<String, Object> reply = new HashMap<>();
        reply.put("messages_per_s", measured.completed.sum() * 1e9 / (System.nanoTime() - startedNs));
        reply.put("lost", awaitDeliveries(waitS));
        reply.put("messages", measured.acknowledged.sum());
        reply.put("errors", measured.errors.sum());
        reply.put("p50_us", measured.latenciesUs.getValueAtPercentile(50));
        reply.put("p99_us", measured.latenciesUs.getValueAtPercentile(99));
        return reply;
    }

    void close() throws Exception {
        clients.close();
    }

    /** Waits until the backlog allows another send or the phase ends, and returns the current time. */
    private long awaitRoom(long endNs) {
        while (outstanding.size() >= OUTSTANDING_MAX && System.nanoTime() < endNs) {
            LockSupport.parkNanos(BACKLOG_PAUSE_NS);
        }
        return System.nanoTime();
    }

    private void send(long number, long dueNs) throws Exception {
        int topic = (int) (number % topics.size());
        outstanding.put(number, new Outstanding(dueNs, (BitSet) subscribers.get(topic).clone()));
        try {
            clients.send(topics.get(topic), number, ByteBuffer.wrap(body.clone()).putLong(number).array());
        } catch (Exception error) {
            // The server may not have stored the message, so its delivery is optional.
            outstanding.remove(number);
            throw error;
        }
    }

    /** Records the first delivery of a message to a service, and ignores duplicates. */
    private void receive(int service, long number) {
        outstanding.computeIfPresent(number, (key, message) -> {
            if (message.services.get(service)) {
                message.services.clear(service);
                phase.recordLatency(message.dueNs);
            }
            if (!message.services.isEmpty()) {
                return message;
            }
            phase.completed.increment();
            return null;
        });
    }

    /** Returns the number of deliveries that are still missing after the wait. Their current age counts as their latency. */
    private int awaitDeliveries(double waitS) throws InterruptedException {
        long deadlineNs = System.nanoTime() + (long) (waitS * NS_PER_S);
        while (!outstanding.isEmpty() && System.nanoTime() < deadlineNs) {
            Thread.sleep(5);
        }
        int missing = 0;
        for (Long number : new ArrayList<>(outstanding.keySet())) {
            Outstanding message = outstanding.remove(number);
            if (message != null) {
                missing += message.services.cardinality();
                message.services.stream().forEach(service -> phase.recordLatency(message.dueNs));
            }
        }
        return missing;
    }
}
