package raftmq.differential;

import java.util.List;
import java.util.function.UnaryOperator;
import org.apache.activemq.artemis.api.core.QueueConfiguration;
import org.apache.activemq.artemis.api.core.RoutingType;
import org.apache.activemq.artemis.api.core.SimpleString;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.ActiveMQServers;
import org.apache.activemq.artemis.core.server.JournalType;
import org.apache.activemq.artemis.core.settings.impl.AddressSettings;

/**
 * All that a scenario knows about the broker under test.
 *
 * @param address the address to which most clients connect
 * @param peerAddress the address to which the other clients connect
 * @param deadLetterQueue maps the name of a queue to the name of its dead-letter queue
 */
record Broker(String address, String peerAddress, UnaryOperator<String> deadLetterQueue) {
    static final String EXPIRY_QUEUE = "ExpiryQueue";
    private static final String DEAD_LETTER_QUEUE = "DLQ";

    /** Most clients connect to the broker group that does not store their destinations. */
    static Broker raftMq(String homeAddress, String otherAddress) {
        return new Broker(otherAddress, homeAddress, queue -> "%DLQ%%QUEUE%" + queue);
    }

    /**
     * Starts Artemis in this process, with its data in the working directory. It has the queues and the address
     * settings that {@code artemis create} writes to broker.xml. Its acceptor also interprets the two address prefixes.
     */
    static Broker startArtemis() throws Exception {
        var settings = new AddressSettings()
                .setDeadLetterAddress(SimpleString.of(DEAD_LETTER_QUEUE))
                .setExpiryAddress(SimpleString.of(EXPIRY_QUEUE))
                .setRedeliveryDelay(0)
                .setAutoCreateQueues(true)
                .setAutoCreateAddresses(true)
                .setAutoDeleteQueues(false)
                .setAutoDeleteAddresses(false);
        var configuration = new ConfigurationImpl()
                .setSecurityEnabled(false)
                .setJMXManagementEnabled(false)
                .setJournalType(JournalType.NIO)
                .setJournalDatasync(false)
                .setMaxDiskUsage(-1)
                .addAddressSetting("#", settings)
                .addAcceptorConfiguration(
                        "amqp", "tcp://127.0.0.1:0?protocols=AMQP;anycastPrefix=queue://;multicastPrefix=topic://");
        for (var name : List.of(DEAD_LETTER_QUEUE, EXPIRY_QUEUE)) {
            configuration.addQueueConfiguration(QueueConfiguration.of(name).setRoutingType(RoutingType.ANYCAST));
        }
        var server = ActiveMQServers.newActiveMQServer(configuration);
        server.start();
        var address = "127.0.0.1:" + server.getRemotingService().getAcceptor("amqp").getActualPort();
        return new Broker(address, address, queue -> DEAD_LETTER_QUEUE);
    }
}
