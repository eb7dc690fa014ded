package raftmq.jms;

import static raftmq.jms.Checks.BACKLOG;
import static raftmq.jms.Checks.expectEmpty;
import static raftmq.jms.Checks.expectOnly;
import static raftmq.jms.Checks.fails;
import static raftmq.jms.Checks.next;
import static raftmq.jms.Checks.numbers;

import jakarta.jms.JMSException;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.TransactionRolledBackException;
import java.util.List;

/** Local transactions. */
final class Transactions {
    public static void commitAcknowledgesAndSends(Fixture test) throws Exception {
        var observer = test.connect();
        observer.fill(test.queue);
        var outputs = observer.consumer(test.output);
        var mover = test.connect(Session.SESSION_TRANSACTED);
        var inputs = mover.consumer(test.queue);
        moveBacklog(inputs, mover.producer(test.output));
        mover.session().rollback();
        moveBacklog(inputs, mover.producer(test.output));
        expectEmpty(outputs);
        mover.session().commit();
        mover.close();
        expectOnly(outputs, numbers(0, BACKLOG));
        expectEmpty(observer.consumer(test.queue));
    }

    public static void closeRollsBack(Fixture test) throws Exception {
        var observer = test.connect();
        observer.fill(test.queue);
        var mover = test.connect(Session.SESSION_TRANSACTED);
        moveBacklog(mover.consumer(test.queue), mover.producer(test.output));
        mover.close();
        expectEmpty(observer.consumer(test.output));
        expectOnly(observer.consumer(test.queue), numbers(0, BACKLOG));
    }

    public static void oversizedTransactionStoresNothing(Fixture test) throws Exception {
        var client = test.connect(Session.SESSION_TRANSACTED);
        var producer = client.producer(test.queue);
        // A transaction may have 16 MiB.
        for (int count = 0; count < 17; count++) {
            producer.send(client.session().createTextMessage("x".repeat(1 << 20)));
        }
        fails(TransactionRolledBackException.class, client.session()::commit);
        producer.send(client.message(-1));
        client.session().commit();
        expectOnly(test.connect().consumer(test.queue), List.of(-1));
    }

    private static void moveBacklog(MessageConsumer inputs, MessageProducer outputs) throws JMSException {
        for (int count = 0; count < BACKLOG; count++) {
            outputs.send(next(inputs));
        }
    }
}
