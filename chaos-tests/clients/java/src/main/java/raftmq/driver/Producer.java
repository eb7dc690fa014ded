package raftmq.driver;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Iterator;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.message.MessageBuilder;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.ProducerBuilder;
import org.apache.rocketmq.client.apis.producer.SendReceipt;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/** A producer for every message type that the client supports. */
final class Producer implements Client {
    private final ClientServiceProvider provider = ClientServiceProvider.loadService();
    private final org.apache.rocketmq.client.apis.producer.Producer producer;
    /** Transaction decisions by message body: one for the send, then one for each check. */
    private final Map<String, Iterator<JsonElement>> decisions = new ConcurrentHashMap<>();

    Producer(String id, JsonObject command) throws ClientException {
        ProducerBuilder builder = provider.newProducerBuilder()
            .setClientConfiguration(Main.configuration(command))
            .setTopics(Main.text(command, "topic"));
        if (command.has("transactions")) {
            builder.setTransactionChecker(message -> check(id, message));
        }
        producer = builder.build();
    }

    private TransactionResolution check(String id, MessageView message) {
        JsonObject event = Consumers.describe(message);
        event.addProperty("id", id);
        Main.write(event);
        return decide(event.get("body").getAsString());
    }

    private synchronized TransactionResolution decide(String body) {
        Iterator<JsonElement> left = decisions.get(body);
        String decision = left != null && left.hasNext() ? left.next().getAsString() : "unknown";
        return TransactionResolution.valueOf(decision.toUpperCase(Locale.ROOT));
    }

    @Override
    public void carryOut(JsonObject command, JsonObject answer) throws Exception {
        if ("recall".equals(Main.text(command, "do"))) {
            answer.addProperty("message_id", producer.recallMessage(Main.text(command, "topic"),
                Main.text(command, "handle")).getMessageId().toString());
            return;
        }
        Message message = message(command);
        SendReceipt receipt = switch (command.has("how") ? Main.text(command, "how") : "sync") {
            case "async" -> producer.sendAsync(message).get();
            case "transaction" -> sendInTransaction(command, message);
            default -> producer.send(message);
        };
        answer.addProperty("message_id", receipt.getMessageId().toString());
        answer.addProperty("recall_handle", receipt.getRecallHandle());
    }

    private SendReceipt sendInTransaction(JsonObject command, Message message) throws ClientException {
        String body = command.getAsJsonArray("bodies").get(0).getAsString();
        decisions.put(body, command.getAsJsonArray("decisions").iterator());
        Transaction transaction = producer.beginTransaction();
        SendReceipt receipt = producer.send(message, transaction);
        switch (decide(body)) {
            case COMMIT -> transaction.commit();
            case ROLLBACK -> transaction.rollback();
            default -> { }
        }
        return receipt;
    }

    private Message message(JsonObject command) {
        String body = command.getAsJsonArray("bodies").get(0).getAsString();
        MessageBuilder message = provider.newMessageBuilder()
            .setTopic(Main.text(command, "topic"))
            .setBody(body.getBytes(StandardCharsets.ISO_8859_1));
        for (Map.Entry<String, JsonElement> entry : command.entrySet()) {
            JsonElement value = entry.getValue();
            switch (entry.getKey()) {
                case "tag" -> message.setTag(value.getAsString());
                case "keys" -> message.setKeys(value.getAsString().split(" "));
                case "properties" -> value.getAsJsonObject().entrySet()
                    .forEach(one -> message.addProperty(one.getKey(), one.getValue().getAsString()));
                case "deliver_at_ms" -> message.setDeliveryTimestamp(value.getAsLong());
                case "message_group" -> message.setMessageGroup(value.getAsString());
                case "priority" -> message.setPriority(value.getAsInt());
                case "lite_topic" -> message.setLiteTopic(value.getAsString());
                default -> { }
            }
        }
        return message.build();
    }

    @Override
    public void stop() throws IOException {
        producer.close();
    }
}
