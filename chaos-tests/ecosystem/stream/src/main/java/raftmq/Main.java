package raftmq;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.common.message.MessageExt;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.stream.binder.PollableMessageSource;
import org.springframework.cloud.stream.function.StreamBridge;
import org.springframework.context.annotation.Bean;
import org.springframework.core.ParameterizedTypeReference;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/**
 * A Spring Cloud Stream application. It sends a few messages and prints what each binding in
 * application.properties receives. The argument is the name server address.
 */
@SpringBootApplication
public class Main {
    /** The time that delay level 2 stands for. */
    private static final long DELAY_MS = 5_000;

    public static void main(String[] arguments) throws InterruptedException {
        var context = SpringApplication.run(Main.class,
                "--spring.cloud.stream.rocketmq.binder.name-server=" + arguments[0]);
        var bridge = context.getBean(StreamBridge.class);
        Map.of("book", "10", "map", "20", "lamp", "30").forEach(
                (item, price) -> send(bridge, "orders", item, Map.of("TAGS", item, "price", price)));
        for (var step : List.of("created", "paid", "packed", "shipped")) {
            send(bridge, "steps", step, Map.of("order", 7));
        }
        send(bridge, "reminders", Long.toString(System.currentTimeMillis()), Map.of("DELAY", 2));
        for (var payment : List.of("declined", "accepted", "pending")) {
            send(bridge, "payments", payment, Map.of());
        }
        var polled = context.getBean(PollableMessageSource.class);
        var text = new ParameterizedTypeReference<String>() {};
        while (true) {
            if (!polled.poll(message -> print("polled", message.getPayload()), text)) {
                Thread.sleep(100);
            }
        }
    }

    private static void send(StreamBridge bridge, String binding, String body, Map<String, ?> headers) {
        Message<String> message = MessageBuilder.withPayload(body).copyHeaders(headers).build();
        if (!bridge.send(binding, message)) {
            throw new IllegalStateException("failed to send " + body);
        }
    }

    private static void print(String binding, Object body) {
        System.out.println(binding + ": " + body);
    }

    @Bean
    Consumer<String> tagged() {
        return body -> print("tagged", body);
    }

    @Bean
    Consumer<String> selected() {
        return body -> print("selected", body);
    }

    @Bean
    Consumer<String> first() {
        return body -> print("first", body);
    }

    @Bean
    Consumer<String> second() {
        return body -> print("second", body);
    }

    @Bean
    Consumer<String> ordered() {
        return body -> print("ordered", body);
    }

    @Bean
    Consumer<String> delayed() {
        return sentMs -> {
            var isDue = System.currentTimeMillis() >= Long.parseLong(sentMs) + DELAY_MS;
            print("delayed", isDue ? "due" : "early");
        };
    }

    @Bean
    Consumer<String> committed() {
        return body -> print("committed", body);
    }

    @Bean
    Consumer<String> failing() {
        return body -> {
            print("failing", body);
            throw new IllegalStateException("this listener always fails");
        };
    }

    /** Commits a pending payment only when the broker checks its transaction. */
    @Bean
    TransactionListener transactions() {
        return new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(
                    org.apache.rocketmq.common.message.Message message, Object argument) {
                // The binder encodes the payload as JSON.
                return switch (new String(message.getBody(), StandardCharsets.UTF_8).replace("\"", "")) {
                    case "accepted" -> LocalTransactionState.COMMIT_MESSAGE;
                    case "declined" -> LocalTransactionState.ROLLBACK_MESSAGE;
                    default -> LocalTransactionState.UNKNOW;
                };
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        };
    }
}
