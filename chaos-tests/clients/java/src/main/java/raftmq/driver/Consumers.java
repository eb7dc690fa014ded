package raftmq.driver;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.io.Closeable;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.ConsumeResultSuspend;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.LitePushConsumer;
import org.apache.rocketmq.client.apis.consumer.LiteSimpleConsumer;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.java.message.MessageViewImpl;

/** Consumers that report the messages they receive. */
final class Consumers {
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();
    /** Brokers may reject shorter long polling times. */
    private static final Duration LONG_POLL = Duration.ofSeconds(5);
    /** The client's default number of listener threads. */
    private static final int THREADS = 20;

    private Consumers() {
    }

    static Client start(String id, JsonObject command) throws ClientException {
        return switch (Main.text(command, "kind")) {
            case "simple", "lite_simple" -> new Simple(command);
            case null, default -> new Push(id, command);
        };
    }

    static JsonObject describe(MessageView message) {
        JsonObject told = new JsonObject();
        told.addProperty("at_ms", System.currentTimeMillis());
        told.addProperty("body", StandardCharsets.ISO_8859_1.decode(message.getBody()).toString());
        told.addProperty("topic", message.getTopic());
        told.addProperty("tag", message.getTag().orElse(null));
        told.addProperty("keys", String.join(" ", message.getKeys()));
        told.addProperty("message_id", message.getMessageId().toString());
        told.addProperty("attempt", message.getDeliveryAttempt());
        told.addProperty("born_host", message.getBornHost());
        told.addProperty("lite_topic", message.getLiteTopic().orElse(null));
        told.addProperty("priority", message.getPriority().orElse(null));
        JsonObject properties = new JsonObject();
        message.getProperties().forEach(properties::addProperty);
        told.add("properties", properties);
        return told;
    }

    /** Returns a mutable subscription map, because the client modifies it. */
    private static Map<String, FilterExpression> subscription(JsonObject command) {
        FilterExpression filter = FilterExpression.SUB_ALL;
        if (command.has("tags")) {
            filter = new FilterExpression(Main.text(command, "tags"), FilterExpressionType.TAG);
        } else if (command.has("condition")) {
            filter = new FilterExpression(Main.text(command, "condition"), FilterExpressionType.SQL92);
        }
        return new HashMap<>(Map.of(Main.text(command, "topic"), filter));
    }

    /** A push consumer. */
    private static final class Push implements Client {
        private final String id;
        private final boolean isStuck;
        private final Closeable consumer;
        /** The handler that replaces the events, or null. */
        private final Handler handler;
        /** The number of deliveries that should still fail, keyed by message body. */
        private final Map<String, Integer> failures = new ConcurrentHashMap<>();
        /** The time for which the next delivery suspends its lite topic, keyed by message body. */
        private final Map<String, Duration> suspensions = new ConcurrentHashMap<>();

        Push(String id, JsonObject command) throws ClientException {
            this.id = id;
            isStuck = command.has("stuck");
            handler = command.has("handler_ms") ? new Handler(command) : null;
            if (command.has("failures")) {
                command.getAsJsonObject("failures").entrySet()
                    .forEach(one -> failures.put(one.getKey(), one.getValue().getAsInt()));
            }
            if (command.has("suspend_ms")) {
                command.getAsJsonObject("suspend_ms").asMap()
                    .forEach((body, ms) -> suspensions.put(body, Duration.ofMillis(ms.getAsLong())));
            }
            if ("lite_push".equals(Main.text(command, "kind"))) {
                consumer = PROVIDER.newLitePushConsumerBuilder()
                    .setClientConfiguration(Main.configuration(command))
                    .setConsumerGroup(Main.text(command, "group"))
                    .bindTopic(Main.text(command, "topic"))
                    .setMessageListener(this::consume)
                    .build();
            } else {
                consumer = PROVIDER.newPushConsumerBuilder()
                    .setConsumptionThreadCount(command.has("threads") ? command.get("threads").getAsInt() : THREADS)
                    .setClientConfiguration(Main.configuration(command))
                    .setConsumerGroup(Main.text(command, "group"))
                    .setSubscriptionExpressions(subscription(command))
                    .setMessageListener(this::consume)
                    .build();
            }
        }

        private ConsumeResult consume(MessageView message) {
            if (handler != null) {
                String body = StandardCharsets.ISO_8859_1.decode(message.getBody()).toString();
                return handler.handle(body) ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
            }
            JsonObject event = describe(message);
            event.addProperty("id", id);
            Main.write(event);
            if (isStuck) {
                new CompletableFuture<Void>().join();
            }
            String body = event.get("body").getAsString();
            Duration suspension = suspensions.remove(body);
            if (suspension != null) {
                return ConsumeResultSuspend.of(suspension);
            }
            int left = failures.merge(body, -1, Integer::sum);
            return left < 0 ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
        }

        @Override
        public void carryOut(JsonObject command, JsonObject answer) throws ClientException {
            LitePushConsumer lite = (LitePushConsumer) consumer;
            if ("subscribe".equals(Main.text(command, "do"))) {
                lite.subscribeLite(Main.text(command, "lite_topic"));
            } else {
                lite.unsubscribeLite(Main.text(command, "lite_topic"));
            }
            JsonArray subscribed = new JsonArray();
            lite.getLiteTopicSet().forEach(subscribed::add);
            answer.add("lite_topics", subscribed);
        }

        @Override
        public void stop() throws IOException {
            consumer.close();
        }
    }

    /** A simple consumer, which receives messages on request. */
    private static final class Simple implements Client {
        private final SimpleConsumer consumer;
        /** The received messages, keyed by receipt handle. */
        private final Map<String, MessageViewImpl> received = new ConcurrentHashMap<>();

        Simple(JsonObject command) throws ClientException {
            if ("lite_simple".equals(Main.text(command, "kind"))) {
                // The two interfaces are unrelated, but the lite consumer's class implements both.
                consumer = (SimpleConsumer) PROVIDER.newLiteSimpleConsumerBuilder()
                    .setClientConfiguration(Main.configuration(command))
                    .setConsumerGroup(Main.text(command, "group"))
                    .setAwaitDuration(LONG_POLL)
                    .bindTopic(Main.text(command, "topic"))
                    .build();
                return;
            }
            consumer = PROVIDER.newSimpleConsumerBuilder()
                .setClientConfiguration(Main.configuration(command))
                .setConsumerGroup(Main.text(command, "group"))
                .setAwaitDuration(LONG_POLL)
                .setSubscriptionExpressions(subscription(command))
                .build();
        }

        @Override
        public void carryOut(JsonObject command, JsonObject answer) throws ClientException {
            if ("subscribe".equals(Main.text(command, "do"))) {
                ((LiteSimpleConsumer) consumer).subscribeLite(Main.text(command, "lite_topic"));
                return;
            }
            if ("unsubscribe".equals(Main.text(command, "do"))) {
                ((LiteSimpleConsumer) consumer).unsubscribeLite(Main.text(command, "lite_topic"));
                return;
            }
            if ("receive".equals(Main.text(command, "do"))) {
                JsonArray messages = new JsonArray();
                int count = command.get("count").getAsInt();
                for (MessageView message : consumer.receive(count, invisible(command))) {
                    JsonObject told = describe(message);
                    told.addProperty("handle", keep((MessageViewImpl) message));
                    messages.add(told);
                }
                answer.add("messages", messages);
                return;
            }
            // Restore the requested handle, because changing the invisible time overwrites it.
            String handle = Main.text(command, "handle");
            MessageViewImpl message = received.get(handle);
            message.setReceiptHandle(handle);
            if ("ack".equals(Main.text(command, "do"))) {
                consumer.ack(message);
            } else {
                consumer.changeInvisibleDuration(message, invisible(command));
                answer.addProperty("handle", keep(message));
            }
        }

        /** Stores a message and returns its receipt handle, which only the implementation class exposes. */
        private String keep(MessageViewImpl message) {
            received.put(message.getReceiptHandle(), message);
            return message.getReceiptHandle();
        }

        private static Duration invisible(JsonObject command) {
            return Duration.ofMillis(command.get("invisible_ms").getAsLong());
        }

        @Override
        public void stop() throws IOException {
            consumer.close();
        }
    }
}
