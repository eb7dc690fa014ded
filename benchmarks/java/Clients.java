import io.nats.client.Connection;
import io.nats.client.JetStream;
import io.nats.client.Nats;
import io.nats.client.Options;
import io.nats.client.api.AckPolicy;
import io.nats.client.api.ConsumerConfiguration;
import io.nats.client.api.StorageType;
import io.nats.client.api.StreamConfiguration;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.function.Consumer;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.TopicExistsException;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** Adapts the official Java clients to one interface. Settings that are not set here keep their defaults. */
final class Clients {
    private Clients() {}

    /** A connection to one topic. */
    interface Client {
        /** Sends a message and waits for its acknowledgement. */
        void send(byte[] body) throws Exception;

        /** Sends a message, and calls {@code done} with whether it was acknowledged. */
        void sendAsync(byte[] body, Consumer<Boolean> done) throws Exception;

        /** Starts a consumer that passes each body to {@code received}, and then acknowledges it. */
        default void subscribe(Consumer<ByteBuffer> received) throws Exception {
            throw new UnsupportedOperationException("this client has no consumer");
        }

        /** Returns the topic's message count. */
        default long stored() throws Exception {
            throw new UnsupportedOperationException("this client cannot query offsets");
        }

        void close() throws Exception;
    }

    static Client connect(String protocol, String address, String topic) throws Exception {
        return switch (protocol) {
            case "remoting" -> new Remoting(address, topic);
            case "gRPC" -> new Grpc(address, topic);
            case "NATS" -> new JetStreamClient(address, topic);
            case "Kafka" -> new Kafka(address, topic);
            default -> throw new IllegalArgumentException("unknown protocol " + protocol);
        };
    }

    /** Does not wait for the consumer, because it first waits for its long polls to end. */
    static void closeInBackground(PushConsumer consumer) {
        Load.THREADS.submit(() -> {
            consumer.close();
            return null;
        });
    }

    private static final class Remoting implements Client {
        private final DefaultMQProducer producer = new DefaultMQProducer("bench-producers");
        private final String topic;
        private DefaultMQPushConsumer consumer;

        Remoting(String nameServer, String topic) throws Exception {
            this.topic = topic;
            producer.setNamesrvAddr(nameServer);
            producer.setInstanceName(UUID.randomUUID().toString());
            producer.start();
        }

        public void send(byte[] body) throws Exception {
            SendStatus status = producer.send(new Message(topic, body)).getSendStatus();
            if (status != SendStatus.SEND_OK) {
                throw new IllegalStateException("the send returned " + status);
            }
        }

        public void sendAsync(byte[] body, Consumer<Boolean> done) throws Exception {
            producer.send(new Message(topic, body), new SendCallback() {
                public void onSuccess(SendResult result) {
                    done.accept(result.getSendStatus() == SendStatus.SEND_OK);
                }

                public void onException(Throwable error) {
                    done.accept(false);
                }
            });
        }

        public void subscribe(Consumer<ByteBuffer> received) throws Exception {
            consumer = new DefaultMQPushConsumer(topic);
            consumer.setNamesrvAddr(producer.getNamesrvAddr());
            consumer.setInstanceName(UUID.randomUUID().toString());
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.subscribe(topic, "*");
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                messages.forEach(message -> received.accept(ByteBuffer.wrap(message.getBody())));
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
            consumer.start();
        }

        @SuppressWarnings("deprecation")
        public long stored() throws Exception {
            long stored = 0;
            for (var queue : producer.fetchPublishMessageQueues(topic)) {
                stored += producer.maxOffset(queue);
            }
            return stored;
        }

        public void close() {
            if (consumer != null) {
                consumer.shutdown();
            }
            producer.shutdown();
        }
    }

    private static final class Grpc implements Client {
        private final ClientServiceProvider provider = ClientServiceProvider.loadService();
        private final ClientConfiguration configuration;
        private final Producer producer;
        private final String topic;
        private PushConsumer consumer;

        Grpc(String endpoint, String topic) throws Exception {
            this.topic = topic;
            configuration = ClientConfiguration.newBuilder().setEndpoints(endpoint).enableSsl(false).build();
            producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic).build();
        }

        public void send(byte[] body) throws Exception {
            producer.send(provider.newMessageBuilder().setTopic(topic).setBody(body).build());
        }

        public void sendAsync(byte[] body, Consumer<Boolean> done) {
            producer.sendAsync(provider.newMessageBuilder().setTopic(topic).setBody(body).build())
                .whenComplete((receipt, error) -> done.accept(error == null));
        }

        public void subscribe(Consumer<ByteBuffer> received) throws Exception {
            consumer = provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(topic)
                .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL))
                .setMessageListener(message -> {
                    received.accept(message.getBody());
                    return ConsumeResult.SUCCESS;
                })
                .build();
        }

        public void close() throws Exception {
            producer.close();
            if (consumer != null) {
                closeInBackground(consumer);
            }
        }
    }

    /** Uses a file-backed stream with three replicas. The name of each server must be its client port. */
    private static final class JetStreamClient implements Client {
        private final Connection connection;
        private final JetStream stream;
        private final String topic;

        JetStreamClient(String address, String topic) throws Exception {
            this.topic = topic;
            var configuration = StreamConfiguration.builder().name(topic).subjects(topic)
                .storageType(StorageType.File).replicas(3).build();
            String leader;
            Connection first = open(address);
            try {
                leader = first.jetStreamManagement().addStream(configuration).getClusterInfo().getLeader();
            } finally {
                first.close();
            }
            // A connection to the stream's leader saves a network hop, which is the best case for NATS.
            connection = open("127.0.0.1:" + Integer.parseInt(leader));
            stream = connection.jetStream();
        }

        private static Connection open(String address) throws Exception {
            return Nats.connect(Options.builder().server(address).noReconnect().build());
        }

        public void send(byte[] body) throws Exception {
            stream.publish(topic, body);
        }

        public void sendAsync(byte[] body, Consumer<Boolean> done) {
            stream.publishAsync(topic, body).whenComplete((receipt, error) -> done.accept(error == null));
        }

        public void subscribe(Consumer<ByteBuffer> received) throws Exception {
            var configuration = ConsumerConfiguration.builder().durable(topic).ackPolicy(AckPolicy.Explicit).build();
            connection.getStreamContext(topic).createOrUpdateConsumer(configuration).consume(message -> {
                received.accept(ByteBuffer.wrap(message.getData()));
                message.ack();
            });
        }

        public long stored() throws Exception {
            return connection.jetStreamManagement().getStreamInfo(topic).getStreamState().getMsgCount();
        }

        public void close() throws Exception {
            connection.close();
        }
    }

    /** Uses one partition with three replicas, which corresponds to one Raft log. */
    private static final class Kafka implements Client {
        private final Admin admin;
        private final KafkaProducer<byte[], byte[]> producer;
        private final String topic;

        Kafka(String address, String topic) throws Exception {
            this.topic = topic;
            admin = Admin.create(Map.of("bootstrap.servers", address));
            try {
                admin.createTopics(List.of(new NewTopic(topic, 1, (short) 3))).all().get();
            } catch (ExecutionException error) {
                if (!(error.getCause() instanceof TopicExistsException)) {
                    admin.close();
                    throw error;
                }
            }
            // The default linger of 5 ms would limit each sending thread to 200 messages/s.
            Map<String, Object> settings = Map.of("bootstrap.servers", address, "acks", "all", "linger.ms", "0");
            producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
        }

        public void send(byte[] body) throws Exception {
            producer.send(new ProducerRecord<>(topic, body)).get();
        }

        public void sendAsync(byte[] body, Consumer<Boolean> done) {
            producer.send(new ProducerRecord<>(topic, body), (receipt, error) -> done.accept(error == null));
        }

        public long stored() throws Exception {
            var partition = new TopicPartition(topic, 0);
            return admin.listOffsets(Map.of(partition, OffsetSpec.latest())).partitionResult(partition).get().offset();
        }

        public void close() {
            producer.close();
            admin.close();
        }
    }
}
