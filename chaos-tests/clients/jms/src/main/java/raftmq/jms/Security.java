package raftmq.jms;

import static raftmq.jms.Checks.BACKLOG;
import static raftmq.jms.Checks.eventually;
import static raftmq.jms.Checks.expectEmpty;
import static raftmq.jms.Checks.expectOnly;
import static raftmq.jms.Checks.fails;
import static raftmq.jms.Checks.numbers;
import static raftmq.jms.Checks.poll;

import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.JMSSecurityException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.JmsTopic;

/** One node that requires authentication, has a certificate, and creates no topics automatically. */
final class Security {
    private static final String SECRET = "long-secret-key";

    public static void saslRefusesStrangers(Fixture test) throws Exception {
        var user = createUser(test, "Pub");
        test.connect(user);
        user.setPassword("a-wrong-guess");
        fails(JMSSecurityException.class, () -> test.connect(user));
        user.setUsername("nobody");
        fails(JMSSecurityException.class, () -> test.connect(user));
        fails(JMSSecurityException.class, () -> test.connect());
        fails(JMSException.class, () -> test.connect("amqp.saslLayer=false"));
    }

    public static void tlsCarriesMessages(Fixture test) throws Exception {
        var user = createUser(test, "Pub,Sub");
        test.raftmq("topic create " + test.name + " --queues 1");
        user.setRemoteURI("amqps://" + Fixture.NODES.get(0));
        user.setSslContext(trustClusterAuthority());
        test.connect(user).fill(test.queue);
        expectOnly(test.connect(user).consumer(test.queue), numbers(0, BACKLOG));
    }

    public static void policiesApplyToEveryLink(Fixture test) throws Exception {
        var writer = test.connect(createUser(test, "Pub"));
        var reader = test.connect(createUser(test, "Sub"));
        fails(InvalidDestinationException.class, () -> writer.producer(test.queue));
        fails(InvalidDestinationException.class, () -> reader.consumer(test.queue));
        test.raftmq("topic create " + test.name + " --queues 1");
        writer.send(test.queue, 1);
        fails(JMSSecurityException.class, () -> writer.consumer(test.queue));
        fails(JMSSecurityException.class, () -> writer.consumer(new JmsTopic(test.name)));
        fails(JMSSecurityException.class, () -> writer.browse(test.queue, null));
        fails(JMSSecurityException.class, () -> reader.send(test.queue, 2));
        fails(JMSSecurityException.class, () -> reader.producer(null).send(test.queue, reader.message(3)));
        expectOnly(reader.consumer(test.queue), List.of(1));
        // A temporary queue needs no policy of its own, but only a user who may send can create one.
        fails(JMSSecurityException.class, () -> reader.session().createTemporaryQueue());
        var replies = writer.session().createTemporaryQueue();
        reader.send(replies, 4);
        expectOnly(writer.consumer(replies), List.of(4));
    }

    public static void usersHaveSeparateSubscriptions(Fixture test) throws Exception {
        var owner = test.connect(createUser(test, "Pub,Sub"));
        var other = test.connect(createUser(test, "Sub")).session();
        test.raftmq("topic create " + test.topic.getTopicName() + " --queues 1");
        owner.session().createSharedDurableConsumer(test.topic, test.name).close();
        owner.send(test.topic, 1);
        fails(InvalidDestinationException.class, () -> other.unsubscribe(test.name));
        expectEmpty(other.createSharedDurableConsumer(test.topic, test.name));
        expectOnly(owner.session().createSharedDurableConsumer(test.topic, test.name), List.of(1));
    }

    public static void revocationReachesOpenConnections(Fixture test) throws Exception {
        var user = createUser(test, "Pub");
        test.raftmq("topic create " + test.name + " --queues 1");
        var client = test.connect(user);
        var producer = client.producer(test.queue);
        producer.send(client.message(1));
        test.raftmq("policy delete " + user.getUsername() + " --resources Topic:" + test.name + "*");
        eventually(() -> fails(JMSException.class, () -> producer.send(client.message(2))));
        var errors = new LinkedBlockingQueue<JMSException>();
        test.connect(user).connection().setExceptionListener(errors::add);
        test.raftmq("user delete " + user.getUsername());
        poll(errors);
        fails(JMSSecurityException.class, () -> test.connect(user));
    }

    /** Returns the factory of a new user who may apply the actions to the topics of the scenario. */
    private static JmsConnectionFactory createUser(Fixture test, String actions) throws Exception {
        var name = test.name + "-" + actions.replace(",", "");
        // A node learns about its first user shortly after it becomes ready.
        eventually(() -> test.raftmq("user create " + name + " --secret-key " + SECRET));
        test.raftmq("policy create " + name + " --resources Topic:" + test.name + "* --actions " + actions);
        return Fixture.factory(0, "jms.username=" + name, "jms.password=" + SECRET);
    }

    private static SSLContext trustClusterAuthority() throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        try (var file = Files.newInputStream(Path.of(Fixture.variable("AMQP_CA")))) {
            store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
