import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.function.Consumer;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.attribute.TopicMessageType;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/** The official RocketMQ clients of an {@link Application}. Each message has a tag, a unique key and three properties. */
abstract class ApplicationClients {
    private static final int MESSAGE_GROUPS = 1000;
    private static final long ADMIN_TIMEOUT_MS = 10_000;
    private static final String TAG = "paid";
    private static final Map<String, String> PROPERTIES = Map.of("region", "west", "tenant", "retail", "source", "checkout");

    final String nameServer;
    final TopicMessageType type;

    private ApplicationClients(String nameServer, TopicMessageType type) {
        this.nameServer = nameServer;
        this.type = type;
    }

    static ApplicationClients create(String protocol, String nameServer, String endpoint, String type) {
        var messageType = TopicMessageType.valueOf(type);
        return protocol.equals("gRPC") ? new Grpc(nameServer, endpoint, messageType) : new Remoting(nameServer, messageType);
    }

    abstract void startProducer(List<String> topics) throws Exception;

    abstract void startConsumer(int service, String group, List<String> topics, Consumer<ByteBuffer> received) throws Exception;

    /** Sends a message and waits for its acknowledgement. The number selects the message group of a FIFO message. */
    abstract void send(String topic, long number, byte[] body) throws Exception;

    abstract void close() throws Exception;

    /** Creates the topics and the consumer groups with the requests of RocketMQ's admin tool. */
    @SuppressWarnings("deprecation")
    void define(List<String> topics, List<String> groups, int queuesPerBroker) throws Exception {
        var admin = new DefaultMQProducer("bench-admin");
        admin.setNamesrvAddr(nameServer);
        admin.start();
        try {
            var api = admin.getDefaultMQProducerImpl().getMqClientFactory().getMQClientAPIImpl();
            Load.retry(() -> {
                var brokers = api.getBrokerClusterInfo(ADMIN_TIMEOUT_MS).getBrokerAddrTable().values();
                String broker = brokers.iterator().next().selectBrokerAddr();
                for (String topic : topics) {
                    var settings = new TopicConfig(topic, queuesPerBroker, queuesPerBroker);
                    settings.setAttributes(Map.of("+message.type", type.name()));
                    api.createTopic(broker, "TBW102", settings, ADMIN_TIMEOUT_MS);
                }
                for (String group : groups) {
                    var settings = new SubscriptionGroupConfig();
                    settings.setGroupName(group);
                    settings.setConsumeMessageOrderly(type == TopicMessageType.FIFO);
                    api.createSubscriptionGroup(broker, settings, ADMIN_TIMEOUT_MS);
                }
            });
            // A client that finds no route asks again only after 30 s.
            for (String topic : topics) {
                Load.retry(() -> api.getTopicRouteInfoFromNameServer(topic, ADMIN_TIMEOUT_MS));
            }
        } finally {
            admin.shutdown();
        }
    }

    private static final class Remoting extends ApplicationClients implements TransactionListener {
        /** This many services share a client instance and its connections, as if they ran in one process. */
        private static final int SERVICES_PER_INSTANCE = 10;

        private final String id = UUID.randomUUID().toString();
        private final TransactionMQProducer producer = new TransactionMQProducer("producers-" + id);
        private final List<DefaultMQPushConsumer> consumers = new ArrayList<>();

        Remoting(String nameServer, TopicMessageType type) {
            super(nameServer, type);
        }

        void startProducer(List<String> topics) throws Exception {
            producer.setNamesrvAddr(nameServer);
            producer.setTransactionListener(this);
            producer.start();
        }

        void startConsumer(int service, String group, List<String> topics, Consumer<ByteBuffer> received) throws Exception {
            var consumer = new DefaultMQPushConsumer(group);
            consumer.setNamesrvAddr(nameServer);
            consumer.setInstanceName(id + "-" + service / SERVICES_PER_INSTANCE);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            // With the default of 20 threads per consumer, a fleet would run thousands of threads in this JVM.
            consumer.setConsumeThreadMin(4);
            for (String topic : topics) {
                consumer.subscribe(topic, TAG);
            }
            if (type == TopicMessageType.FIFO) {
                consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                    messages.forEach(message -> received.accept(ByteBuffer.wrap(message.getBody())));
                    return ConsumeOrderlyStatus.SUCCESS;
                });
            } else {
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    messages.forEach(message -> received.accept(ByteBuffer.wrap(message.getBody())));
                    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                });
            }
            consumers.add(consumer);
            consumer.start();
        }

        void send(String topic, long number, byte[] body) throws Exception {
            var message = new Message(topic, TAG, UUID.randomUUID().toString(), body);
            PROPERTIES.forEach(message::putUserProperty);
            int messageGroup = (int) (number % MESSAGE_GROUPS);
            SendResult result = switch (type) {
                case TRANSACTION -> producer.sendMessageInTransaction(message, null);
                case FIFO -> producer.send(message, (queues, sent, argument) -> queues.get(messageGroup % queues.size()), null);
                default -> producer.send(message);
            };
            if (result.getSendStatus() != SendStatus.SEND_OK) {
                throw new IllegalStateException("the send returned " + result.getSendStatus());
            }
        }

        public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }

        public LocalTransactionState checkLocalTransaction(MessageExt message) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }

        void close() throws Exception {
            producer.shutdown();
            Load.THREADS.invokeAll(consumers.stream().<Callable<Void>>map(consumer -> () -> {
                consumer.shutdown();
                return null;
            }).toList());
        }
    }

    private static final class Grpc extends ApplicationClients {
        private final ClientServiceProvider provider = ClientServiceProvider.loadService();
        private final ClientConfiguration configuration;
        private final List<PushConsumer> consumers = new ArrayList<>();
        private Producer producer;

        Grpc(String nameServer, String endpoint, TopicMessageType type) {
            super(nameServer, type);
            configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).enableSsl(false)
                .setRequestTimeout(Duration.ofSeconds(10)).build();
        }

        void startProducer(List<String> topics) throws Exception {
            producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topics.toArray(String[]::new))
                .setTransactionChecker(message -> TransactionResolution.COMMIT).build();
        }

        void startConsumer(int service, String group, List<String> topics, Consumer<ByteBuffer> received) throws Exception {
            Map<String, FilterExpression> subscriptions = new HashMap<>();
            topics.forEach(topic -> subscriptions.put(topic, new FilterExpression(TAG)));
            consumers.add(provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
                .setSubscriptionExpressions(subscriptions)
                .setMessageListener(message -> {
                    received.accept(message.getBody());
                    return ConsumeResult.SUCCESS;
                })
                .build());
        }

        void send(String topic, long number, byte[] body) throws Exception {
            var message = provider.newMessageBuilder().setTopic(topic).setTag(TAG).setKeys(UUID.randomUUID().toString()).setBody(body);
            PROPERTIES.forEach(message::addProperty);
            switch (type) {
                case TRANSACTION -> {
                    var transaction = producer.beginTransaction();
                    producer.send(message.build(), transaction);
                    transaction.commit();
                }
                case FIFO -> producer.send(message.setMessageGroup("order-" + number % MESSAGE_GROUPS).build());
                default -> producer.send(message.build());
            }
        }

        void close() throws Exception {
            consumers.forEach(Grpc::closeInBackground);
            producer.close();
        }

        /** Closes a consumer on another thread, because that waits for its long polls. */
        private static void closeInBackground(AutoCloseable consumer) {
            var thread = new Thread(() -> {
                try {
                    consumer.close();
                } catch (Exception error) {
                    error.printStackTrace();
                }
            });
            thread.setDaemon(true);
            thread.start();
        }
    }
}
