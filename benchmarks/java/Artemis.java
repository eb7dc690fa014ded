import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.ActiveMQServers;
import org.apache.activemq.artemis.core.server.JournalType;

/** Runs one Artemis node with its data in the working directory. The argument is the host and port for AMQP. */
public class Artemis {
    public static void main(String[] args) throws Exception {
        var configuration = new ConfigurationImpl();
        configuration.setSecurityEnabled(false);
        // The libaio journal needs a native library, so the node uses the NIO journal.
        configuration.setJournalType(JournalType.NIO);
        configuration.setJournalDatasync(true);
        configuration.setJournalSyncNonTransactional(true);
        configuration.setJournalBufferTimeout_NIO(Integer.getInteger("buffer.timeout.ns",
                configuration.getJournalBufferTimeout_NIO()));
        configuration.setMaxDiskUsage(-1);
        // A pause between rounds must not be mistaken for a failure.
        configuration.setCriticalAnalyzer(false);
        configuration.addAcceptorConfiguration("amqp", "tcp://" + args[0] + "?protocols=AMQP");
        ActiveMQServers.newActiveMQServer(configuration, true).start();
        Thread.currentThread().join();
    }
}
