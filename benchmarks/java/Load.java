import com.google.gson.Gson;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.LongAdder;
import java.util.concurrent.locks.LockSupport;
import java.util.function.LongConsumer;
import org.HdrHistogram.AtomicHistogram;

/**
 * The load generator of {@code compare.py}. One JVM serves a whole run, so that it is warmed up only once.
 *
 * <p>It reads one command per line, and responds to each with "reply " and a JSON object.
 *
 * <ul>
 *   <li>{@code connect PROTOCOL ADDRESS TOPIC} retries until a send is acknowledged.
 *   <li>{@code subscribe} starts a consumer, and sends until it receives a message.
 *   <li>{@code threads COUNT SECONDS} sends synchronously from COUNT threads.
 *   <li>{@code async COUNT SECONDS} keeps COUNT asynchronous sends in flight.
 *   <li>{@code paced RATE SECONDS} sends RATE messages per second, and measures the time to their acknowledgement.
 *   <li>{@code deliver RATE SECONDS} sends RATE messages per second, and measures the time to their delivery.
 *   <li>{@code stored} and {@code close} call these methods of {@link Clients.Client}.
 *   <li>{@code start PROTOCOL NAME_SERVER ENDPOINT TYPE TOPICS SERVICES TOPICS_PER_SERVICE QUEUES_PER_BROKER WAIT_SECONDS},
 *       {@code run RATE SECONDS WAIT_SECONDS} and {@code stop} control an {@link Application}.
 * </ul>
 */
public final class Load {
    private static final byte[] BODY = new byte[1024];
    private static final long CONNECT_TIMEOUT_S = 90;
    private static final long DRAIN_TIMEOUT_S = 30;
    private static final int PACED_IN_FLIGHT_MAX = 1024;
    static final long LATENCY_US_MAX = 600_000_000;
    static final ExecutorService THREADS = Executors.newCachedThreadPool();

    interface Action {
        void run() throws Exception;
    }

    private static Clients.Client client;
    private static Application application;
    /** The most recent command. The consumer ignores the messages of earlier commands. */
    private static volatile Load current;

    private final long startedNs = System.nanoTime();
    private final LongAdder acknowledged = new LongAdder();
    private final LongAdder errors = new LongAdder();
    private final AtomicHistogram latenciesUs = new AtomicHistogram(LATENCY_US_MAX, 3);
    /** The intended send times of the delivered messages, which identify them. */
    private final Set<Long> delivered = ConcurrentHashMap.newKeySet();

    public static void main(String[] args) throws Exception {
        new Random().nextBytes(BODY);
        ByteBuffer.wrap(BODY).putLong(Long.MIN_VALUE);
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            Map<String, Object> reply;
            try {
                current = new Load();
                reply = current.execute(line.split(" "));
            } catch (Exception error) {
                error.printStackTrace();
                reply = Map.of("failure", error.toString());
            }
            System.out.println("reply " + new Gson().toJson(reply));
        }
        Runtime.getRuntime().halt(0);
    }

    private Map<String, Object> execute(String[] words) throws Exception {
        switch (words[0]) {
            case "connect" -> connect(words[1], words[2], words[3]);
            case "subscribe" -> subscribe();
            case "threads" -> sendFromThreads(Integer.parseInt(words[1]), endNs(words[2]));
            case "async" -> sendAsync(Integer.parseInt(words[1]), endNs(words[2]));
            case "paced" -> sendPaced(Integer.parseInt(words[1]), endNs(words[2]), this::recordLatency);
            case "deliver" -> deliver(Integer.parseInt(words[1]), endNs(words[2]));
            case "close" -> client.close();
            case "stored" -> {
                return Map.of("stored", client.stored());
            }
            case "start" -> {
                var clients = ApplicationClients.create(words[1], words[2], words[3], words[4]);
                application = new Application(clients, Integer.parseInt(words[5]), Integer.parseInt(words[6]), Integer.parseInt(words[7]));
                return application.start(Integer.parseInt(words[8]), Double.parseDouble(words[9]));
            }
            case "run" -> {
                return application.run(Integer.parseInt(words[1]), Double.parseDouble(words[2]), Double.parseDouble(words[3]));
            }
            case "stop" -> application.close();
            default -> throw new IllegalArgumentException("unknown command " + words[0]);
        }
        Map<String, Object> reply = new HashMap<>();
        reply.put("messages", acknowledged.sum());
        reply.put("errors", errors.sum());
        reply.put("messages_per_s", acknowledged.sum() * 1e9 / (System.nanoTime() - startedNs));
        reply.put("p50_us", latenciesUs.getValueAtPercentile(50));
        reply.put("p99_us", latenciesUs.getValueAtPercentile(99));
        return reply;
    }

    private long endNs(String seconds) {
        return startedNs + (long) (Double.parseDouble(seconds) * 1e9);
    }

    private void connect(String protocol, String address, String topic) throws Exception {
        retry(() -> client = Clients.connect(protocol, address, topic));
        retry(() -> sendOne(BODY));
    }

    private void subscribe() throws Exception {
        client.subscribe(body -> current.receive(body.getLong()));
        retry(() -> {
            sendOne(stamped(System.nanoTime()));
            awaitDeliveries(1, 0);
        });
    }

    private void sendFromThreads(int count, long endNs) throws Exception {
        Callable<Void> sender = () -> {
            for (long sentNs = System.nanoTime(); sentNs < endNs; sentNs = System.nanoTime()) {
                try {
                    sendOne(BODY);
                    recordLatency(sentNs);
                } catch (Exception counted) {
                    // sendOne has counted the error.
                }
            }
            return null;
        };
        THREADS.invokeAll(Collections.nCopies(count, sender));
    }

    private void sendAsync(int count, long endNs) throws Exception {
        var permits = new Semaphore(count);
        while (System.nanoTime() < endNs) {
            acquire(permits, 1);
            long sentNs = System.nanoTime();
            client.sendAsync(BODY, succeeded -> {
                if (succeeded) {
                    recordLatency(sentNs);
                }
                complete(succeeded, permits);
            });
        }
        acquire(permits, count);
    }

    /** Latency starts at the intended send time, so a stalled sender does not hide a delay. */
    private void sendPaced(int perSecond, long endNs, LongConsumer onAcknowledged) throws Exception {
        var permits = new Semaphore(PACED_IN_FLIGHT_MAX);
        for (long dueNs = System.nanoTime(); dueNs < endNs; dueNs += 1_000_000_000 / perSecond) {
            parkUntil(dueNs);
            acquire(permits, 1);
            long intendedNs = dueNs;
            client.sendAsync(stamped(dueNs), succeeded -> {
                if (succeeded) {
                    onAcknowledged.accept(intendedNs);
                }
                complete(succeeded, permits);
            });
        }
        acquire(permits, PACED_IN_FLIGHT_MAX);
    }

    private void deliver(int perSecond, long endNs) throws Exception {
        sendPaced(perSecond, endNs, dueNs -> {});
        awaitDeliveries(acknowledged.sum(), DRAIN_TIMEOUT_S);
    }

    private void sendOne(byte[] body) throws Exception {
        try {
            client.send(body);
        } catch (Exception error) {
            errors.increment();
            throw error;
        }
        acknowledged.increment();
    }

    private void complete(boolean succeeded, Semaphore permits) {
        (succeeded ? acknowledged : errors).increment();
        permits.release();
    }

    private void receive(long dueNs) {
        if (dueNs >= startedNs && delivered.add(dueNs)) {
            recordLatency(dueNs);
        }
    }

    private void recordLatency(long sinceNs) {
        latenciesUs.recordValue(Math.min((System.nanoTime() - sinceNs) / 1000, LATENCY_US_MAX));
    }

    private void awaitDeliveries(long count, long timeoutS) throws Exception {
        long deadlineNs = System.nanoTime() + TimeUnit.SECONDS.toNanos(timeoutS);
        while (delivered.size() < count) {
            if (System.nanoTime() > deadlineNs) {
                throw new TimeoutException("only " + delivered.size() + " of " + count + " messages were delivered");
            }
            Thread.sleep(2);
        }
    }

    private static byte[] stamped(long dueNs) {
        return ByteBuffer.wrap(BODY.clone()).putLong(dueNs).array();
    }

    private static void acquire(Semaphore permits, int count) throws Exception {
        if (!permits.tryAcquire(count, DRAIN_TIMEOUT_S, TimeUnit.SECONDS)) {
            throw new TimeoutException("a send did not complete within " + DRAIN_TIMEOUT_S + " s");
        }
    }

    static void parkUntil(long dueNs) {
        while (System.nanoTime() < dueNs) {
            LockSupport.parkNanos(dueNs - System.nanoTime());
        }
    }

    static void retry(Action action) throws Exception {
        long deadlineNs = System.nanoTime() + TimeUnit.SECONDS.toNanos(CONNECT_TIMEOUT_S);
        while (true) {
            try {
                action.run();
                return;
            } catch (Exception error) {
                if (System.nanoTime() > deadlineNs) {
                    throw error;
                }
                Thread.sleep(100);
            }
        }
    }
}
