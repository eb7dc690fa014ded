package example;

import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.jms.annotation.EnableJms;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;

/** Prints the messages of the queue "greetings" until it is stopped. */
@Configuration
@EnableJms
public class Consumer {
    public static void main(String[] args) {
        new AnnotationConfigApplicationContext(Consumer.class).registerShutdownHook();
    }

    @Bean
    public DefaultJmsListenerContainerFactory jmsListenerContainerFactory() {
        var url = System.getenv().getOrDefault("AMQP_URL", "amqp://127.0.0.1:5672");
        var containers = new DefaultJmsListenerContainerFactory();
        containers.setConnectionFactory(new JmsConnectionFactory(url));
        containers.setSessionTransacted(true);
        return containers;
    }

    /** Returning commits the transaction. After an exception, the broker delivers the message again. */
    @JmsListener(destination = "greetings")
    public void onMessage(String body) {
        System.out.println("received " + body);
    }
}
