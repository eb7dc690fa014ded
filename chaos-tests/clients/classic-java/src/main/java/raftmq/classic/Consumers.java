package raftmq.classic;

import com.google.gson.JsonObject;
import java.lang.reflect.Method;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.UtilAll;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.common.sysflag.MessageSysFlag;

/** Consumers that report the messages they receive. */
final class Consumers {
    private Consumers() {
    }

    static Client start(String id, JsonObject command) throws Exception {
        return switch (Main.text(command, "kind", "push")) {
            case "lite", "assign" -> new Lite(id, command);
            case "pull" -> new Pull(id, command);
            default -> new Push(id, command);
        };
    }

    private static void delivered(String id, MessageExt message) {
        JsonObject event = new JsonObject();
        event.addProperty("at_ms", System.currentTimeMillis());
        event.addProperty("id", id);
        event.addProperty("body", Producer.body(message));
        event.addProperty("topic", message.getTopic());
        event.addProperty("tag", message.getTags());
        event.addProperty("keys", message.getKeys());
        event.addProperty("message_id", message.getMsgId());
        event.addProperty("attempt", message.getReconsumeTimes() + 1);
        event.addProperty("queue", message.getBrokerName() + "-" + message.getQueueId());
        event.addProperty("offset", message.getQueueOffset());
        event.addProperty("born_ms", message.getBornTimestamp());
        event.addProperty("born_host", message.getBornHostString());
        event.addProperty("compression", MessageSysFlag.getCompressionType(message.getSysFlag()).name());
        JsonObject properties = new JsonObject();
        message.getProperties().forEach(properties::addProperty);
        event.add("properties", properties);
        Main.write(event);
    }

    /** A push consumer in concurrent, orderly or broadcast mode. */
    private static final class Push implements Client {
        private final DefaultMQPushConsumer consumer;
        /** The handler that replaces the events, or null. */
        private final Handler handler;
        /** The number of deliveries that should still fail, keyed by message body. */
        private final Map<String, Integer> failures = new ConcurrentHashMap<>();
        private DefaultMQProducer replies;

        Push(String id, JsonObject command) throws Exception {
            consumer = new DefaultMQPushConsumer(command.get("group").getAsString(), Main.signing(command),
                    new AllocateMessageQueueAveragely(), Main.is(command, "trace"), null);
            consumer.setNamesrvAddr(command.get("name_server").getAsString());
            consumer.setInstanceName(id);
            consumer.setNamespace(Main.text(command, "namespace", null));
            consumer.setUseTLS(Main.is(command, "tls"));
            consumer.setConsumeFromWhere(ConsumeFromWhere.valueOf(
                    "CONSUME_FROM_" + Main.text(command, "from", "FIRST") + "_OFFSET"));
            if (command.has("from_ms")) {
                consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_TIMESTAMP);
                consumer.setConsumeTimestamp(UtilAll.timeMillisToHumanString3(command.get("from_ms").getAsLong()));
            }
            consumer.setMaxReconsumeTimes((int) Main.number(command, "retries_max", -1));
            if (command.has("threads")) {
                consumer.setConsumeThreadMin(command.get("threads").getAsInt());
                consumer.setConsumeThreadMax(command.get("threads").getAsInt());
            }
            String topic = command.get("topic").getAsString();
            if (command.has("condition")) {
                consumer.subscribe(topic, MessageSelector.bySql(command.get("condition").getAsString()));
            } else {
                consumer.subscribe(topic, Main.text(command, "tags", "*"));
            }
            handler = command.has("handler_ms") ? new Handler(command) : null;
            if (command.has("failures")) {
                command.getAsJsonObject("failures").entrySet()
                        .forEach(one -> failures.put(one.getKey(), one.getValue().getAsInt()));
            }
            if (Main.is(command, "replies")) {
                replies = new DefaultMQProducer(command.get("group").getAsString() + "-replies",
                        Main.signing(command));
                replies.setNamesrvAddr(command.get("name_server").getAsString());
                replies.setInstanceName(id + "-replies");
                replies.setUseTLS(Main.is(command, "tls"));
                replies.start();
            }
            if ("broadcast".equals(Main.text(command, "kind", "push"))) {
                broadcast(consumer);
            }
            if ("pop".equals(Main.text(command, "kind", "push"))) {
                // Use reflection, because versions before 5.0 lack this method.
                DefaultMQPushConsumer.class.getMethod("setClientRebalance", boolean.class).invoke(consumer, false);
            }
            switch (Main.text(command, "kind", "push")) {
                case "count" -> count(id, command.get("count").getAsLong());
                case "orderly" -> consumer.registerMessageListener((MessageListenerOrderly) (messages, context) ->
                        consume(id, messages) ? ConsumeOrderlyStatus.SUCCESS
                                : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
                default -> consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) ->
                        consume(id, messages) ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS
                                : ConsumeConcurrentlyStatus.RECONSUME_LATER);
            }
            try {
                consumer.start();
            } catch (Exception error) {
                // Version 4 would keep running after the broker has rejected its filter.
                consumer.shutdown();
                throw error;
            }
        }

        /** Counts messages without reporting them, and reports the time taken to receive {@code goal} messages. */
        private void count(String id, long goal) {
            AtomicLong counted = new AtomicLong();
            AtomicLong firstNs = new AtomicLong();
            // One task per message would make the client slower than the brokers.
            consumer.setConsumeMessageBatchMaxSize(consumer.getPullBatchSize());
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                firstNs.compareAndSet(0, System.nanoTime());
                long before = counted.getAndAdd(messages.size());
                if (before < goal && before + messages.size() >= goal) {
                    JsonObject event = new JsonObject();
                    event.addProperty("id", id);
                    event.addProperty("took_ns", System.nanoTime() - firstNs.get());
                    Main.write(event);
                }
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }

        /** Enables broadcast mode by reflection, because the enum's package differs between client versions. */
        private static void broadcast(DefaultMQPushConsumer consumer) throws ReflectiveOperationException {
            for (Method method : DefaultMQPushConsumer.class.getMethods()) {
                if ("setMessageModel".equals(method.getName())) {
                    Class<?> type = method.getParameterTypes()[0];
                    method.invoke(consumer, type.getField("BROADCASTING").get(null));
                }
            }
        }

        private boolean consume(String id, List<MessageExt> messages) {
            if (handler != null) {
                return messages.stream().allMatch(message -> handler.handle(Producer.body(message)));
            }
            boolean done = true;
            for (MessageExt message : messages) {
                delivered(id, message);
                String body = Producer.body(message);
                int left = failures.merge(body, -1, Integer::sum);
                done &= left < 0;
                if (replies != null) {
                    reply(message);
                }
            }
            return done;
        }

        private void reply(MessageExt message) {
            try {
                byte[] body = ("answer to " + Producer.body(message)).getBytes();
                replies.send(MessageUtil.createReplyMessage(message, body), 3_000);
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
        }

        @Override
        public void stop() {
            consumer.shutdown();
            if (replies != null) {
                replies.shutdown();
            }
        }
    }

    /** A lite pull consumer, which polls for messages on request. */
    private static final class Lite implements Client {
        private final String id;
        private final DefaultLitePullConsumer consumer;
        /** The manually assigned queues, which a later route may not list. */
        private List<MessageQueue> assigned = List.of();

        Lite(String id, JsonObject command) throws Exception {
            this.id = id;
            consumer = new DefaultLitePullConsumer(command.get("group").getAsString(), Main.signing(command));
            consumer.setNamesrvAddr(command.get("name_server").getAsString());
            consumer.setInstanceName(id);
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            consumer.setAutoCommit(false);
            String topic = command.get("topic").getAsString();
            if ("assign".equals(Main.text(command, "kind", ""))) {
                consumer.start();
                assigned = List.copyOf(consumer.fetchMessageQueues(topic));
                consumer.assign(assigned);
            } else {
                consumer.subscribe(topic, Main.text(command, "tags", "*"));
                consumer.start();
            }
        }

        @Override
        public void carryOut(JsonObject command, JsonObject answer) throws Exception {
            if ("rewind".equals(command.get("do").getAsString())) {
                for (MessageQueue queue : assigned) {
                    consumer.seekToBegin(queue);
                }
                return;
            }
            List<MessageExt> messages = consumer.poll(Main.number(command, "wait_ms", 1_000));
            messages.forEach(message -> delivered(id, message));
            consumer.commitSync();
        }

        @Override
        public void stop() {
            consumer.shutdown();
        }
    }

    /** A pull consumer that reads each queue in turn and tracks its offsets locally. */
    private static final class Pull implements Client {
        private final String id;
        private final DefaultMQPullConsumer consumer;
        private final Map<MessageQueue, Long> offsets = new ConcurrentHashMap<>();

        Pull(String id, JsonObject command) throws Exception {
            this.id = id;
            consumer = new DefaultMQPullConsumer(command.get("group").getAsString(), Main.signing(command));
            consumer.setNamesrvAddr(command.get("name_server").getAsString());
            consumer.setInstanceName(id);
            consumer.start();
            for (MessageQueue queue : consumer.fetchSubscribeMessageQueues(command.get("topic").getAsString())) {
                offsets.put(queue, consumer.minOffset(queue));
            }
        }

        @Override
        public void carryOut(JsonObject command, JsonObject answer) throws Exception {
            for (MessageQueue queue : offsets.keySet()) {
                PullResult result = consumer.pull(queue, "*", offsets.get(queue), 32);
                if (result.getPullStatus() == PullStatus.FOUND) {
                    result.getMsgFoundList().forEach(message -> delivered(id, message));
                }
                offsets.put(queue, result.getNextBeginOffset());
            }
        }

        @Override
        public void stop() {
            consumer.shutdown();
        }
    }
}
