package example;

import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

/** Sends three messages to the queue "greetings". */
public class Producer {
    public static void main(String[] args) {
        var url = System.getenv().getOrDefault("AMQP_URL", "amqp://127.0.0.1:5672");
        // The template connects for each call. To send many messages, wrap the factory in a CachingConnectionFactory.
        var template = new JmsTemplate(new JmsConnectionFactory(url));

        for (int number = 1; number <= 3; number++) {
            var body = "Hello " + number + " from Spring JMS";
            template.convertAndSend("greetings", body);
            System.out.println("sent " + body);
        }
    }
}
