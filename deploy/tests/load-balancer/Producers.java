import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.RPCHook;

/**
 * Producers NAME_SERVERS USER:KEY TOPIC KIND...: sends 20 times per second in each way, and prints each result.
 *
 * <p>Each kind has one thread and its own connection, and the client's default timeouts and retries. The first line
 * on the standard input stops the sends. The program then prints the stored messages until it is killed. Its producers
 * keep running, so that they answer the checks of transactions whose commit was lost.
 */
public final class Producers {
    private static final long PAUSE_MILLIS = 50;

    private Producers() {}

    public static void main(String[] arguments) throws Exception {
        String nameServers = arguments[0];
        String[] user = arguments[1].split(":", 2);
        String topic = arguments[2];
        RPCHook signer = new AclClientRPCHook(new SessionCredentials(user[0], user[1]));
        AtomicBoolean isSending = new AtomicBoolean(true);

        for (String kind : List.of(arguments).subList(3, arguments.length)) {
            TransactionMQProducer producer = new TransactionMQProducer(kind, signer);
            producer.setTransactionListener(new Committer());
            producer.setNamesrvAddr(nameServers);
            producer.setInstanceName(kind);
            producer.start();
            Thread.ofPlatform().start(() -> {
                for (int number = 0; isSending.get(); number++) {
                    new Send(topic, kind, number, System.currentTimeMillis()).run(producer);
                    try {
                        Thread.sleep(PAUSE_MILLIS);
                    } catch (InterruptedException interrupted) {
                        return;
                    }
                }
            });
        }
        IO.readln();
        isSending.set(false);
        printStored(nameServers, signer, topic);
    }

    private static void printStored(String nameServers, RPCHook signer, String topic) throws Exception {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer("readers", signer);
        consumer.setNamesrvAddr(nameServers);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setPullBatchSize(32);
        consumer.start();
        consumer.assign(consumer.fetchMessageQueues(topic));
        while (true) {
            for (MessageExt message : consumer.poll()) {
                IO.println("stored " + new String(message.getBody(), UTF_8) + " " + message.getStoreTimestamp());
            }
        }
    }

    /** One call of the client. The body of each of its messages is the kind, the number and the index in the batch. */
    private record Send(String topic, String kind, int number, long began) implements SendCallback {
        void run(DefaultMQProducer producer) {
            try {
                Message message = message(0);
                switch (kind) {
                    case "synchronous" -> onSuccess(producer.send(message));
                    case "asynchronous" -> producer.send(message, this);
                    case "one-way" -> {
                        producer.sendOneway(message);
                        print("ok");
                    }
                    case "ordered" -> onSuccess(producer.send(message, this::select, null));
                    case "batch" -> onSuccess(producer.send(List.of(message, message(1))));
                    case "delayed" -> {
                        message.setDelayTimeLevel(1);
                        onSuccess(producer.send(message));
                    }
                    case "transactional" -> onSuccess(producer.sendMessageInTransaction(message, null));
                    default -> throw new IllegalArgumentException("unknown kind of send: " + kind);
                }
            } catch (Exception error) {
                onException(error);
            }
        }

        private Message message(int index) {
            return new Message(topic, (kind + " " + number + " " + index).getBytes(UTF_8));
        }

        private MessageQueue select(List<MessageQueue> queues, Message message, Object argument) {
            return queues.get(number % queues.size());
        }

        @Override
        public void onSuccess(SendResult result) {
            print(result.getSendStatus() == SendStatus.SEND_OK ? "ok" : "failed");
        }

        @Override
        public void onException(Throwable error) {
            System.err.println(System.currentTimeMillis() + " " + kind + " " + number + ": " + error);
            print("failed");
        }

        private void print(String outcome) {
            IO.println(outcome + " " + kind + " " + number + " " + began + " " + System.currentTimeMillis());
        }
    }

    private static final class Committer implements TransactionListener {
        @Override
        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }

        @Override
        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }
    }
}
