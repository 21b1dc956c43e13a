package rocketcluster.clients;

import static rocketcluster.clients.Checks.FAILS_ONCE;
import static rocketcluster.clients.Checks.await;
import static rocketcluster.clients.Checks.repeat;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.annotation.RocketMQMessageListener;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.core.RocketMQClientTemplate;
import org.apache.rocketmq.client.core.RocketMQListener;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Configuration;
import org.springframework.stereotype.Component;

/** An application with rocketmq-v5-client-spring-boot-starter, which uses gRPC. */
@Configuration
@EnableAutoConfiguration
public class SpringGrpcStarter {
    private static final String TOPIC = "spring_grpc";

    @Component
    @RocketMQMessageListener(topic = TOPIC, consumerGroup = TOPIC, tag = "*")
    public static class Listener implements RocketMQListener {
        @Override
        public ConsumeResult consume(MessageView message) {
            return Checks.receive(TOPIC, StandardCharsets.UTF_8.decode(message.getBody()).toString()) ? ConsumeResult.SUCCESS : ConsumeResult.FAILURE;
        }
    }

    public static void main(String[] arguments) throws Exception {
        Checks checks = new Checks(arguments);
        checks.create("MIXED", TOPIC);
        String[] settings = {"--rocketmq.producer.endpoints=" + checks.grpcEndpoint(), "--rocketmq.push-consumer.endpoints=" + checks.grpcEndpoint()};
        // The listener does not start if its first request times out.
        RocketMQClientTemplate template = repeat(() -> SpringApplication.run(SpringGrpcStarter.class, settings)).getBean(RocketMQClientTemplate.class);
        repeat(template::getProducer);
        checks.scenario("listener", () -> {
            repeat(() -> template.syncSendNormalMessage(TOPIC, "one"));
            await(TOPIC, List.of("one"));
        });
        checks.scenario("async", () -> {
            repeat(() -> template.asyncSendNormalMessage(TOPIC, "async", new CompletableFuture<>()).get(1, TimeUnit.MINUTES));
            await(TOPIC, List.of("async"));
        });
        checks.scenario("retry", () -> {
            repeat(() -> template.syncSendNormalMessage(TOPIC, FAILS_ONCE));
            await(TOPIC, List.of(FAILS_ONCE));
        });
        Duration delay = Duration.ofSeconds(8);
        checks.scenario("delivery-times", () -> Checks.delayed(TOPIC, "later", delay, () -> template.syncSendDelayMessage(TOPIC, "later", delay)));
        checks.finish();
    }
}
