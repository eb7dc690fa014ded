import jakarta.jms.Connection;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.DeliveryMode;
import jakarta.jms.JMSException;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Random;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.locks.LockSupport;
import org.HdrHistogram.ConcurrentHistogram;
import org.HdrHistogram.Histogram;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsQueue;

/**
 * The Qpid JMS client of jms.py. It reads lines of the form "KIND ADDRESS QUEUE THREADS RATE SECONDS", and responds to
 * each with one line of JSON. Each thread has its own connection. A rate of 0 means as fast as possible.
 */
public class JmsLoad implements AutoCloseable {
    private static final byte[] BODY = new byte[1024];

    private final List<Connection> connections = new ArrayList<>();
    private final Histogram latenciesUs = new ConcurrentHistogram(3);
    private final String kind;
    private final ConnectionFactory factory;
    private final Queue queue;
    private final int threads;
    private final int rate;
    private final long durationNs;

    private interface Operation {
        void run(long dueNs) throws JMSException;
    }

    private JmsLoad(String[] words) {
        kind = words[0];
        factory = new JmsConnectionFactory("amqp://" + words[1] + "?jms.sendTimeout=30000&jms.requestTimeout=30000");
        queue = new JmsQueue(words[2]);
        threads = Integer.parseInt(words[3]);
        rate = Integer.parseInt(words[4]);
        durationNs = (long) (Double.parseDouble(words[5]) * 1e9);
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        new Random(1).nextBytes(BODY);
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (var line = input.readLine(); line != null; line = input.readLine()) {
            String result;
            try (var load = new JmsLoad(line.split(" "))) {
                result = load.measure();
            }
            System.out.println(result);
        }
    }

    private String measure() throws Exception {
        var operations = new ArrayList<Operation>();
        for (int thread = 0; thread < threads; thread++) {
            operations.add(kind.equals("temporary") ? temporaryQueues() : sends());
        }
        var consumer = kind.equals("latency") ? session().createConsumer(queue) : null;
        var pool = Executors.newFixedThreadPool(threads);
        var counts = new ArrayList<Future<Long>>();
        long startNs = System.nanoTime();
        for (var operation : operations) {
            int thread = counts.size();
            counts.add(pool.submit(() -> repeat(operation, thread, startNs)));
        }
        pool.shutdown();
        while (consumer != null && !pool.isTerminated()) {
            receive(consumer, 1000);
        }
        long total = 0;
        for (var count : counts) {
            total += count.get();
        }
        double seconds = (System.nanoTime() - startNs) / 1e9;
        while (consumer != null && latenciesUs.getTotalCount() < total) {
            if (!receive(consumer, 30_000)) {
                throw new IllegalStateException(latenciesUs.getTotalCount() + " of " + total + " messages arrived");
            }
        }
        return String.format(Locale.ROOT, "{\"count\":%d,\"rate\":%.1f,\"p50_ms\":%.3f,\"p99_ms\":%.3f}", total,
                total / seconds, latenciesUs.getValueAtPercentile(50) / 1e3, latenciesUs.getValueAtPercentile(99) / 1e3);
    }

    /** Latencies start at the scheduled time, so a stall also counts for the operations that it delays. */
    private long repeat(Operation operation, int thread, long startNs) throws JMSException {
        long count = 0;
        while (System.nanoTime() - startNs < durationNs) {
            long dueNs = rate == 0 ? System.nanoTime() : startNs + (count * threads + thread) * 1_000_000_000 / rate;
            while (System.nanoTime() < dueNs) {
                LockSupport.parkNanos(dueNs - System.nanoTime());
            }
            operation.run(dueNs);
            count++;
        }
        return count;
    }

    private boolean receive(MessageConsumer consumer, long timeoutMs) throws JMSException {
        var message = consumer.receive(timeoutMs);
        if (message != null) {
            latenciesUs.recordValue((System.nanoTime() - message.getLongProperty("dueNs")) / 1000);
        }
        return message != null;
    }

    private Operation sends() throws JMSException {
        var session = session();
        var producer = session.createProducer(queue);
        producer.setDeliveryMode(DeliveryMode.PERSISTENT);
        return dueNs -> {
            var message = session.createBytesMessage();
            message.writeBytes(BODY);
            message.setLongProperty("dueNs", dueNs);
            producer.send(message);
        };
    }

    private Operation temporaryQueues() throws JMSException {
        var session = session();
        return dueNs -> {
            var temporary = session.createTemporaryQueue();
            session.createConsumer(temporary).close();
            temporary.delete();
        };
    }

    private Session session() throws JMSException {
        var connection = factory.createConnection();
        connections.add(connection);
        connection.start();
        return connection.createSession();
    }

    @Override
    public void close() throws JMSException {
        for (var connection : connections) {
            connection.close();
        }
    }
}
