package raftmq.differential;

import jakarta.jms.Queue;
import jakarta.jms.Topic;
import org.apache.qpid.jms.JmsQueue;
import org.apache.qpid.jms.JmsTopic;

/** The clients and destinations of one scenario. The broker creates each destination when it is first used. */
final class Fixture implements AutoCloseable {
    /** A name that no other scenario uses. */
    final String name;
    final Queue queue;
    final Queue output;
    final Topic topic;
    /** The dead-letter queue of {@link #queue}. Artemis has only one, which all scenarios share. */
    final Queue deadLetters;
    /** With RaftMQ, this client connects to a broker group that is not the home broker group. */
    final Client client;
    /** With RaftMQ, this client connects to the home broker group. */
    final Client peer;

    Fixture(Broker broker, String name) {
        this.name = name;
        queue = new JmsQueue(name);
        output = new JmsQueue(name + ".output");
        topic = new JmsTopic(name + ".topic");
        deadLetters = new JmsQueue(broker.deadLetterQueue().apply(name));
        client = new Client(broker.address(), name);
        peer = new Client(broker.peerAddress(), name);
    }

    /** Returns a selector for the messages that this scenario has sent as a {@link Text}. */
    String ownMessages() {
        return Client.SENDER + " = '" + name + "'";
    }

    @Override
    public void close() throws Exception {
        try (peer) {
            client.close();
        }
    }
}
