package raftmq.classic;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.RequestCallback;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/** A producer for every send mode that the client supports. */
final class Producer implements Client {
    private final DefaultMQProducer producer;
    /** Transaction decisions by message body: one for the send, then one for each check. */
    private final Map<String, List<String>> decisions = new ConcurrentHashMap<>();

    Producer(String id, JsonObject command) throws Exception {
        String group = command.get("group").getAsString();
        RPCHook signing = Main.signing(command);
        synchronized (Producer.class) {
            // A producer reads this property on creation. In 4.9.8, setCompressType changes only the message's flag.
            System.setProperty("rocketmq.message.compressType", Main.text(command, "compression", "ZLIB"));
            if (Main.is(command, "transactions")) {
                producer = transactions(id, group, signing);
            } else if (Main.is(command, "trace")) {
                producer = new DefaultMQProducer(group, signing, true, (String) null);
            } else {
                producer = new DefaultMQProducer(group, signing);
            }
        }
        producer.setNamesrvAddr(command.get("name_server").getAsString());
        producer.setInstanceName(id);
        producer.setNamespace(Main.text(command, "namespace", null));
        producer.setUseTLS(Main.is(command, "tls"));
        producer.setVipChannelEnabled(Main.is(command, "vip"));
        producer.setSendMsgTimeout((int) Main.number(command, "timeout_ms", 3_000));
        producer.setMqClientApiTimeout(Math.max(3_000, producer.getSendMsgTimeout()));
        producer.start();
    }

    private TransactionMQProducer transactions(String id, String group, RPCHook signing) {
        TransactionMQProducer transactions = new TransactionMQProducer(group, signing);
        transactions.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return decide(body(message));
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                JsonObject event = new JsonObject();
                event.addProperty("id", id);
                event.addProperty("body", body(message));
                Main.write(event);
                return decide(body(message));
            }
        });
        return transactions;
    }

    private LocalTransactionState decide(String body) {
        List<String> left = decisions.get(body);
        return switch (left == null || left.isEmpty() ? "unknown" : left.remove(0)) {
            case "commit" -> LocalTransactionState.COMMIT_MESSAGE;
            case "rollback" -> LocalTransactionState.ROLLBACK_MESSAGE;
            default -> LocalTransactionState.UNKNOW;
        };
    }

    @Override
    public void carryOut(JsonObject command, JsonObject answer) throws Exception {
        if ("recall".equals(command.get("do").getAsString())) {
            // Use reflection, because version 4 lacks this method.
            Object recalled = DefaultMQProducer.class.getMethod("recallMessage", String.class, String.class)
                    .invoke(producer, command.get("topic").getAsString(), command.get("handle").getAsString());
            answer.addProperty("message_id", (String) recalled);
            return;
        }
        List<Message> messages = new ArrayList<>();
        for (JsonElement body : command.getAsJsonArray("bodies")) {
            messages.add(message(command, body.getAsString()));
        }
        SendResult result = switch (Main.text(command, "how", "sync")) {
            case "sync" -> producer.send(messages.get(0));
            case "async" -> async(messages.get(0));
            case "one_way" -> {
                producer.sendOneway(messages.get(0));
                yield null;
            }
            case "batch" -> producer.send(messages);
            case "select" -> producer.send(messages.get(0), (queues, message, key) ->
                    queues.get(Math.floorMod(key.hashCode(), queues.size())), command.get("key").getAsString());
            case "transaction" -> {
                List<String> said = new ArrayList<>();
                command.getAsJsonArray("decisions").forEach(one -> said.add(one.getAsString()));
                decisions.put(body(messages.get(0)), said);
                yield producer.sendMessageInTransaction(messages.get(0), null);
            }
            case "request" -> {
                answer.addProperty("reply", body(request(messages.get(0))));
                yield null;
            }
            default -> throw new IllegalArgumentException("unknown send mode " + Main.text(command, "how", "sync"));
        };
        if (result != null) {
            answer.addProperty("status", result.getSendStatus().name());
            answer.addProperty("message_id", result.getMsgId());
            answer.addProperty("offset_id", result.getOffsetMsgId());
            answer.addProperty("broker", result.getMessageQueue().getBrokerName());
            answer.addProperty("queue_id", result.getMessageQueue().getQueueId());
            answer.addProperty("offset", result.getQueueOffset());
            if (command.has("deliver_at_ms")) {
                answer.addProperty("recall_handle", (String) SendResult.class.getMethod("getRecallHandle").invoke(result));
            }
        }
    }

    private SendResult async(Message message) throws Exception {
        CompletableFuture<SendResult> sent = new CompletableFuture<>();
        producer.send(message, new SendCallback() {
            @Override
            public void onSuccess(SendResult result) {
                sent.complete(result);
            }

            @Override
            public void onException(Throwable error) {
                sent.completeExceptionally(error);
            }
        });
        return sent.get(10, TimeUnit.SECONDS);
    }

    /** Waits for the reply through a callback, because in 5.3.3 the blocking call stops waiting once the request is stored. */
    private Message request(Message message) throws Exception {
        CompletableFuture<Message> reply = new CompletableFuture<>();
        producer.request(message, new RequestCallback() {
            @Override
            public void onSuccess(Message got) {
                // The client also calls this with null once the request is stored.
                if (got != null) {
                    reply.complete(got);
                }
            }

            @Override
            public void onException(Throwable error) {
                reply.completeExceptionally(error);
            }
        }, 10_000);
        return reply.get(15, TimeUnit.SECONDS);
    }

    private static Message message(JsonObject command, String body) {
        Message message = new Message(command.get("topic").getAsString(), body.getBytes(StandardCharsets.ISO_8859_1));
        if (command.has("tag")) {
            message.setTags(command.get("tag").getAsString());
        }
        if (command.has("keys")) {
            message.setKeys(command.get("keys").getAsString());
        }
        if (command.has("properties")) {
            command.getAsJsonObject("properties").entrySet().forEach(property ->
                    message.putUserProperty(property.getKey(), property.getValue().getAsString()));
        }
        if (command.has("delay_level")) {
            message.setDelayTimeLevel(command.get("delay_level").getAsInt());
        }
        if (command.has("deliver_at_ms")) {
            // Equivalent to setDeliverTimeMs, which version 4 lacks.
            MessageAccessor.putProperty(message, "TIMER_DELIVER_MS", command.get("deliver_at_ms").getAsString());
        }
        return message;
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.ISO_8859_1);
    }

    @Override
    public void stop() {
        producer.shutdown();
    }
}
