package raftmq.driver;

import com.google.gson.JsonObject;
import java.io.IOException;

/** A running producer or consumer. */
interface Client {
    /** Executes a command, and adds its results to the response. */
    default void carryOut(JsonObject command, JsonObject answer) throws Exception {
        throw new UnsupportedOperationException(command.toString());
    }

    /** Shuts down the client gracefully. */
    void stop() throws IOException;
}
