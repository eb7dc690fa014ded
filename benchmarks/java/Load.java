import com.google.gson.Gson;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;

/**
 * Runs the applications of {@code compare.py}. One JVM serves a whole run, so that it is warmed up only once.
 *
 * <p>It reads one command per line, and responds to each with "reply " and a JSON object. The commands
 * {@code start PROTOCOL NAME_SERVER ENDPOINT TYPE TOPICS SERVICES TOPICS_PER_SERVICE QUEUES_PER_BROKER WAIT_SECONDS},
 * {@code run RATE SECONDS WAIT_SECONDS} and {@code stop} control an {@link Application}.
 */
public final class Load {
    private static final long CONNECT_TIMEOUT_S = 90;
    static final long LATENCY_US_MAX = 600_000_000;
    static final ExecutorService THREADS = Executors.newCachedThreadPool();

    interface Action {
        void run() throws Exception;
    }

    private static Application application;

    public static void main(String[] args) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            Map<String, Object> reply;
            try {
                reply = execute(line.split(" "));
            } catch (Exception error) {
                error.printStackTrace();
                reply = Map.of("failure", error.toString());
            }
            System.out.println("reply " + new Gson().toJson(reply));
        }
        Runtime.getRuntime().halt(0);
    }

    private static Map<String, Object> execute(String[] words) throws Exception {
        switch (words[0]) {
            case "start" -> {
                var clients = ApplicationClients.create(words[1], words[2], words[3], words[4]);
                application = new Application(clients, Integer.parseInt(words[5]), Integer.parseInt(words[6]), Integer.parseInt(words[7]));
                return application.start(Integer.parseInt(words[8]), Double.parseDouble(words[9]));
            }
            case "run" -> {
                return application.run(Integer.parseInt(words[1]), Double.parseDouble(words[2]), Double.parseDouble(words[3]));
            }
            case "stop" -> {
                application.close();
                return Map.of();
            }
            default -> throw new IllegalArgumentException("unknown command " + words[0]);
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
