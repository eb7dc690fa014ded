package raftmq.driver;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientConfigurationBuilder;
import org.apache.rocketmq.client.apis.StaticSessionCredentialsProvider;

/** Executes test commands with the official client. See chaos-tests/clients/README.md. */
public final class Main {
    private static final Map<String, Client> CLIENTS = new ConcurrentHashMap<>();
    private static final PrintStream OUT = new PrintStream(System.out, true, StandardCharsets.UTF_8);

    private Main() {
    }

    public static void main(String[] args) throws Exception {
        ExecutorService workers = Executors.newCachedThreadPool();
        BufferedReader lines =
            new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            JsonObject command = JsonParser.parseString(line).getAsJsonObject();
            workers.execute(() -> answer(command));
        }
        // End of input means that the test has exited. Running clients would block a normal exit.
        Runtime.getRuntime().halt(0);
    }

    private static void answer(JsonObject command) {
        JsonObject answer = new JsonObject();
        answer.add("seq", command.get("seq"));
        try {
            carryOut(command, answer);
        } catch (Throwable error) {
            answer.addProperty("error", describe(error));
        }
        write(answer);
    }

    private static void carryOut(JsonObject command, JsonObject answer) throws Exception {
        String id = text(command, "id");
        switch (text(command, "do")) {
            case "producer" -> CLIENTS.put(id, new Producer(id, command));
            case "consumer" -> CLIENTS.put(id, Consumers.start(id, command));
            case "fail" -> Handler.failUntil(command.get("until_ms").getAsLong());
            case "handled" -> answer.addProperty("calls", Handler.takeCalls());
            case "stop" -> CLIENTS.remove(id).stop();
            default -> CLIENTS.get(id).carryOut(command, answer);
        }
    }

    /** Formats an error with all its causes, because the server's status code may appear only in a cause. */
    private static String describe(Throwable error) {
        StringBuilder text = new StringBuilder(error.toString());
        for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
            text.append("; caused by ").append(cause);
        }
        return text.toString();
    }

    /** Writes one JSON line to standard output. */
    static synchronized void write(JsonObject line) {
        OUT.println(line);
    }

    /** Returns a required string field of a command. */
    static String text(JsonObject command, String name) {
        return command.get(name).getAsString();
    }

    static ClientConfiguration configuration(JsonObject command) {
        ClientConfigurationBuilder builder =
            ClientConfiguration.newBuilder().setEndpoints(text(command, "name_server"));
        if (command.has("access_key")) {
            builder.setCredentialProvider(new StaticSessionCredentialsProvider(
                text(command, "access_key"), text(command, "secret_key")));
        }
        if (command.has("tls")) {
            builder.enableSsl(command.get("tls").getAsBoolean());
        }
        if (command.has("namespace")) {
            builder.setNamespace(text(command, "namespace"));
        }
        return builder.build();
    }
}
