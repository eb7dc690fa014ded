package raftmq.jms;

import static raftmq.jms.Checks.TIMEOUT_MS;

import java.time.Duration;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageQueue;

/** The official Java clients of both RocketMQ protocols, on the queue of a scenario. */
interface RocketMq {
    /** A message as RocketMQ clients see it. Absent fields are null. */
    record Fields(String id, byte[] body, String tag, String group, Long dueMs, Map<String, String> properties) { }

    /** Sends a message and returns its ID. */
    String send(Fields fields) throws Exception;

    /** Starts a push consumer in the consumer group that is named after the scenario. */
    BlockingQueue<Fields> consume() throws Exception;

    /** Creates the topic of a scenario with one queue per broker group, and waits until the name server lists them. */
    static void createTopic(Fixture test, String... brokerGroups) throws Exception {
        test.raftmq("topic create " + test.name + " --queues 1 --type mixed --broker-groups " + String.join(",", brokerGroups));
        var producer = new Remoting(test).producer();
        Checks.eventually(() -> {
            try {
                var queues = producer.fetchPublishMessageQueues(test.name);
                Checks.equal(Set.of(brokerGroups), Set.copyOf(queues.stream().map(Remoting::brokerGroup).toList()));
            } catch (MQClientException error) {
                throw new AssertionError("the topic has no route", error);
            }
        });
    }

    final class Grpc implements RocketMq {
        private final ClientServiceProvider provider = ClientServiceProvider.loadService();
        private final ClientConfiguration configuration = ClientConfiguration.newBuilder()
                .setEndpoints(Fixture.variable("RAFTMQ_ENDPOINT")).enableSsl(false)
                .setRequestTimeout(Duration.ofMillis(TIMEOUT_MS)).build();
        private final Fixture test;
        private org.apache.rocketmq.client.apis.producer.Producer producer;

        Grpc(Fixture test) {
            this.test = test;
        }

        @Override
        public String send(Fields fields) throws Exception {
            if (producer == null) {
                producer = provider.newProducerBuilder().setClientConfiguration(configuration).build();
            }
            var message = provider.newMessageBuilder().setTopic(test.name).setBody(fields.body()).setTag(fields.tag());
            fields.properties().forEach(message::addProperty);
            if (fields.group() != null) {
                message.setMessageGroup(fields.group());
            }
            if (fields.dueMs() != null) {
                message.setDeliveryTimestamp(fields.dueMs());
            }
            return producer.send(message.build()).getMessageId().toString();
        }

        /** The consumer runs until the program exits, because closing it would wait for its long polls. */
        @Override
        public BlockingQueue<Fields> consume() throws Exception {
            var received = new LinkedBlockingQueue<Fields>();
            provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(test.name)
                    .setSubscriptionExpressions(Map.of(test.name, FilterExpression.SUB_ALL))
                    .setMessageListener(message -> {
                        var body = new byte[message.getBody().remaining()];
                        message.getBody().get(body);
                        received.add(new Fields(message.getMessageId().toString(), body, message.getTag().orElse(null),
                                message.getMessageGroup().orElse(null), message.getDeliveryTimestamp().orElse(null),
                                message.getProperties()));
                        return ConsumeResult.SUCCESS;
                    }).build();
            return received;
        }
    }

    final class Remoting implements RocketMq {
        private static final String GROUP_PROPERTY = "__SHARDINGKEY";

        /** The broker groups that have stored a message of this producer. */
        final Set<String> brokerGroups = new HashSet<>();
        private final Fixture test;
        private DefaultMQProducer producer;

        Remoting(Fixture test) {
            this.test = test;
        }

        /** A spare name consists of the broker group, a dot and a suffix. */
        private static String brokerGroup(MessageQueue queue) {
            return queue.getBrokerName().replaceFirst("\\..*", "");
        }

        private DefaultMQProducer producer() throws MQClientException {
            if (producer == null) {
                producer = new DefaultMQProducer(test.name);
                producer.setNamesrvAddr(Fixture.variable("RAFTMQ_ENDPOINT"));
                producer.setMqClientApiTimeout((int) TIMEOUT_MS);
                producer.start();
                test.own(producer::shutdown);
            }
            return producer;
        }

        @Override
        public String send(Fields fields) throws Exception {
            var message = new org.apache.rocketmq.common.message.Message(test.name, fields.tag(), fields.body());
            fields.properties().forEach(message::putUserProperty);
            if (fields.group() != null) {
                message.getProperties().put(GROUP_PROPERTY, fields.group());
            }
            if (fields.dueMs() != null) {
                message.setDeliverTimeMs(fields.dueMs());
            }
            var result = producer().send(message, TIMEOUT_MS);
            brokerGroups.add(brokerGroup(result.getMessageQueue()));
            return result.getMsgId();
        }

        @Override
        public BlockingQueue<Fields> consume() throws Exception {
            var received = new LinkedBlockingQueue<Fields>();
            var consumer = new DefaultMQPushConsumer(test.name);
            // The client drops a heartbeat that overlaps another one, and cannot pull until the next.
            consumer.setHeartbeatBrokerInterval(1000);
            // An orderly consumer cannot lock a moved queue until it has the new route.
            consumer.setPollNameServerInterval(1000);
            consumer.setNamesrvAddr(Fixture.variable("RAFTMQ_ENDPOINT"));
            consumer.setMqClientApiTimeout((int) TIMEOUT_MS);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.subscribe(test.name, "*");
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                for (var message : messages) {
                    received.add(new Fields(message.getMsgId(), message.getBody(), message.getTags(),
                            message.getProperty(GROUP_PROPERTY), message.getDeliverTimeMs(), message.getProperties()));
                }
                return ConsumeOrderlyStatus.SUCCESS;
            });
            consumer.start();
            test.own(consumer::shutdown);
            return received;
        }
    }
}
