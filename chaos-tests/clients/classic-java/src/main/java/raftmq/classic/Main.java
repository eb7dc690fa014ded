package raftmq.classic;

import com.google.gson.Gson;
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
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.remoting.RPCHook;

/**
 * Executes test commands with the official client. See chaos-tests/clients/README.md.
 */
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
        // End of input means that the test has exited.
        Runtime.getRuntime().halt(0);
    }

    private static void answer(JsonObject command) {
        JsonObject answer = new JsonObject();
        answer.add("seq", command.get("seq"));
        try {
            carryOut(command, answer);
        } catch (Throwable error) {
            answer.addProperty("error", error.toString());
        }
        write(answer);
    }

    private static void carryOut(JsonObject command, JsonObject answer) throws Exception {
        String id = command.get("id").getAsString();
        switch (command.get("do").getAsString()) {
            case "producer" -> CLIENTS.put(id, new Producer(id, command));
            case "consumer" -> CLIENTS.put(id, Consumers.start(id, command));
            case "mqadmin" -> {
                String[] args = new Gson().fromJson(command.get("args"), String[].class);
                String nameServer = command.get("name_server").getAsString();
                answer.addProperty("printed", Admin.run(nameServer, args, signing(command)));
            }
            case "fail" -> Handler.failUntil(command.get("until_ms").getAsLong());
            case "handled" -> answer.addProperty("calls", Handler.takeCalls());
            case "stop" -> CLIENTS.remove(id).stop();
            default -> CLIENTS.get(id).carryOut(command, answer);
        }
    }

    /** Writes one JSON line to standard output. */
    static synchronized void write(JsonObject line) {
        OUT.println(line);
        OUT.flush();
    }

    /** Returns a string field of a command, or {@code otherwise} if the field is absent. */
    static String text(JsonObject command, String name, String otherwise) {
        return command.has(name) ? command.get(name).getAsString() : otherwise;
    }

    /** Returns a numeric field of a command, or {@code otherwise} if the field is absent. */
    static long number(JsonObject command, String name, long otherwise) {
        return command.has(name) ? command.get(name).getAsLong() : otherwise;
    }

    /** Returns whether a boolean field of a command is present and true. */
    static boolean is(JsonObject command, String name) {
        return command.has(name) && command.get(name).getAsBoolean();
    }

    /** Returns a hook that signs requests, or null if the command has no access key. */
    static RPCHook signing(JsonObject command) {
        if (!command.has("access_key")) {
            return null;
        }
        return new AclClientRPCHook(new SessionCredentials(
                command.get("access_key").getAsString(), command.get("secret_key").getAsString()));
    }
}
