package shop;

import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.RocketMQTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.CommandLineRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;
import org.springframework.stereotype.Component;

/** Sends three orders, the last one in a transaction, and receives them. */
@SpringBootApplication
public class Shop {
    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
    }

    @Bean
    CommandLineRunner sendOrders(RocketMQTemplate template) {
        return args -> {
            template.convertAndSend("orders", "a book");
            template.syncSend("orders:urgent", "a map");
            template.sendMessageInTransaction("orders", MessageBuilder.withPayload("a lamp").build(), null);
        };
    }

    @Component
    @RocketMQMessageListener(topic = "orders", consumerGroup = "shop")
    static class Orders implements RocketMQListener<String> {
        @Override
        public void onMessage(String order) {
            System.out.println("received " + order);
        }
    }

    /** Leaves the lamp's transaction undecided, and commits it when the broker checks a few seconds later. */
    @Component
    @RocketMQTransactionListener
    static class Payments implements RocketMQLocalTransactionListener {
        @Override
        public RocketMQLocalTransactionState executeLocalTransaction(Message message, Object argument) {
            return RocketMQLocalTransactionState.UNKNOWN;
        }

        @Override
        public RocketMQLocalTransactionState checkLocalTransaction(Message message) {
            return RocketMQLocalTransactionState.COMMIT;
        }
    }
}
