import java.util.concurrent.Callable;
import java.util.concurrent.atomic.LongAdder;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;

/**
 * Sends 1 KiB messages from 64 threads with an official Java client, and prints the number of
 * acknowledged messages per second.
 *
 * <p>{@code peers.py} passes the protocol ({@code gRPC} or {@code remoting}), the address, the
 * warm-up time in seconds and the measurement time in seconds.
 */
public final class BenchSend {
    private static final String TOPIC = "bench";
    private static final int THREADS = 64;
    private static final byte[] BODY = new byte[1024];

    public static void main(String[] args) throws Exception {
        Callable<?> send = args[0].equals("gRPC") ? grpc(args[1]) : remoting(args[1]);
        LongAdder sent = new LongAdder();
        for (int thread = 0; thread < THREADS; thread++) {
            new Thread(() -> {
                while (true) {
                    try {
                        send.call();
                        sent.increment();
                    } catch (Exception failed) {
                        // A failed send does not count.
                    }
                }
            }).start();
        }
        Thread.sleep(1000 * Long.parseLong(args[2]));
        long before = sent.sum();
        long started = System.nanoTime();
        Thread.sleep(1000 * Long.parseLong(args[3]));
        System.out.println((sent.sum() - before) * 1e9 / (System.nanoTime() - started));
        Runtime.getRuntime().halt(0);
    }

    private static Callable<?> grpc(String endpoint) throws Exception {
        var provider = ClientServiceProvider.loadService();
        var configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).enableSsl(false).build();
        var producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(TOPIC).build();
        return () -> producer.send(provider.newMessageBuilder().setTopic(TOPIC).setBody(BODY).build());
    }

    private static Callable<?> remoting(String nameServer) throws Exception {
        var producer = new DefaultMQProducer("bench-producers");
        producer.setNamesrvAddr(nameServer);
        producer.start();
        return () -> producer.send(new Message(TOPIC, BODY));
    }
}
