package rocketcluster.clients;

import static rocketcluster.clients.Checks.FAILS_ONCE;
import static rocketcluster.clients.Checks.NUMBERS;
import static rocketcluster.clients.Checks.await;
import static rocketcluster.clients.Checks.check;
import static rocketcluster.clients.Checks.repeat;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import org.apache.rocketmq.spring.annotation.ConsumeMode;
import org.apache.rocketmq.spring.annotation.RocketMQMessageListener;
import org.apache.rocketmq.spring.annotation.RocketMQTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionListener;
import org.apache.rocketmq.spring.core.RocketMQLocalTransactionState;
import org.apache.rocketmq.spring.core.RocketMQTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Configuration;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;
import org.springframework.stereotype.Component;

/** An application with rocketmq-spring-boot-starter, which uses remoting. */
@Configuration
@EnableAutoConfiguration
public class SpringStarter {
    private static final String PLAIN = "spring_plain";
    private static final String ORDERED = "spring_ordered";

    @Component
    @RocketMQMessageListener(topic = PLAIN, consumerGroup = PLAIN)
    public static class PlainListener implements RocketMQListener<String> {
        @Override
        public void onMessage(String body) {
            check(Checks.receive(PLAIN, body), body);
        }
    }

    @Component
    @RocketMQMessageListener(topic = ORDERED, consumerGroup = ORDERED, consumeMode = ConsumeMode.ORDERLY)
    public static class OrderedListener implements RocketMQListener<String> {
        @Override
        public void onMessage(String body) {
            Checks.receive(ORDERED, body);
        }
    }

    @RocketMQTransactionListener
    public static class TransactionListener implements RocketMQLocalTransactionListener {
        @Override
        public RocketMQLocalTransactionState executeLocalTransaction(Message message, Object body) {
            return body.equals("asked") ? RocketMQLocalTransactionState.UNKNOWN : checkLocalTransaction(message);
        }

        @Override
        public RocketMQLocalTransactionState checkLocalTransaction(Message message) {
            String body = new String((byte[]) message.getPayload(), StandardCharsets.UTF_8);
            return body.equals("rolled back") ? RocketMQLocalTransactionState.ROLLBACK : RocketMQLocalTransactionState.COMMIT;
        }
    }

    private static Message<String> message(String body) {
        return MessageBuilder.withPayload(body).build();
    }

    public static void main(String[] arguments) throws Exception {
        Checks checks = new Checks(arguments);
        checks.create("MIXED", PLAIN, ORDERED);
        RocketMQTemplate template = SpringApplication.run(SpringStarter.class, "--rocketmq.name-server=" + checks.namesrv, "--rocketmq.producer.group=spring")
            .getBean(RocketMQTemplate.class);
        checks.scenario("listener", () -> {
            repeat(() -> template.syncSend(PLAIN, "one"));
            await(PLAIN, List.of("one"));
        });
        checks.scenario("batch", () -> {
            repeat(() -> template.syncSend(PLAIN, NUMBERS.stream().map(SpringStarter::message).toList()));
            await(PLAIN, NUMBERS);
        });
        checks.scenario("retry", () -> {
            repeat(() -> template.syncSend(PLAIN, FAILS_ONCE));
            await(PLAIN, List.of(FAILS_ONCE));
        });
        checks.scenario("ordered", () -> {
            for (String body : NUMBERS) {
                repeat(() -> template.syncSendOrderly(ORDERED, body, "key"));
            }
            List<String> found = await(ORDERED, NUMBERS);
            check(found.equals(NUMBERS), found);
        });
        checks.scenario("delivery-times", () -> Checks.delayed(PLAIN, "later", Duration.ofSeconds(8), () -> template.syncSendDelayTimeSeconds(PLAIN, "later", 8)));
        checks.scenario("transactions", () -> {
            for (String body : List.of("rolled back", "committed", "asked")) {
                repeat(() -> template.sendMessageInTransaction(PLAIN, message(body), body));
            }
            List<String> found = await(PLAIN, List.of("committed", "asked"));
            check(!found.contains("rolled back"), found);
        });
        checks.finish();
    }
}
