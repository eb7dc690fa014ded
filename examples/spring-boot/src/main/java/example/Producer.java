package example;

import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.CommandLineRunner;
import org.springframework.context.annotation.Profile;
import org.springframework.stereotype.Component;

/** Sends three messages to the topic "demo". */
@Component
@Profile("producer")
public class Producer implements CommandLineRunner {
    private final RocketMQTemplate template;

    public Producer(RocketMQTemplate template) {
        this.template = template;
    }

    @Override
    public void run(String... args) {
        for (int number = 1; number <= 3; number++) {
            var body = "Hello " + number + " from Spring Boot";
            var result = template.syncSend("demo", body);
            System.out.println("sent " + result.getMsgId() + ": " + body);
        }
    }
}
