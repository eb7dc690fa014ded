package raftmq.classic;

import com.google.gson.JsonObject;

/** A message handler that takes time, fails during an outage, and records its calls compactly. */
final class Handler {
    /** The calls of all handlers that the test has not fetched, in the order in which they ended. */
    private static final StringBuilder CALLS = new StringBuilder();
    private static volatile long failUntilMs;

    private final String group;
    private final long durationMs;

    Handler(JsonObject command) {
        group = command.get("group").getAsString();
        durationMs = command.get("handler_ms").getAsLong();
    }

    static void failUntil(long timeMs) {
        failUntilMs = timeMs;
    }

    static synchronized String takeCalls() {
        String calls = CALLS.toString();
        CALLS.setLength(0);
        return calls;
    }

    /** Processes a message, and returns whether that succeeded. */
    boolean handle(String body) {
        long beginMs = System.currentTimeMillis();
        boolean isSuccess = beginMs >= failUntilMs;
        try {
            if (durationMs > 0) {
                Thread.sleep(durationMs);
            }
        } catch (InterruptedException shutdown) {
            // If the interrupt flag stayed set, the client would commit the failed message instead of retrying it.
            isSuccess = false;
        }
        addCall(group, body, beginMs, isSuccess);
        return isSuccess;
    }

    private static synchronized void addCall(String group, String body, long beginMs, boolean isSuccess) {
        CALLS.append(group).append(' ').append(body).append(' ').append(beginMs).append(' ')
            .append(System.currentTimeMillis()).append(' ').append(isSuccess).append('\n');
    }
}
