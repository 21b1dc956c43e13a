package rocketcluster.clients;

import static rocketcluster.clients.Checks.FAILS_ONCE;
import static rocketcluster.clients.Checks.NUMBERS;
import static rocketcluster.clients.Checks.await;
import static rocketcluster.clients.Checks.check;
import static rocketcluster.clients.Checks.repeat;

import com.alibaba.rocketmq.client.consumer.DefaultMQPushConsumer;
import com.alibaba.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import com.alibaba.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import com.alibaba.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import com.alibaba.rocketmq.client.consumer.listener.MessageListenerOrderly;
import com.alibaba.rocketmq.client.producer.DefaultMQProducer;
import com.alibaba.rocketmq.common.message.Message;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Collections;
import java.util.List;

/** The client of RocketMQ 3, from before the project came to Apache. It sends through the VIP channel port. */
public final class AlibabaClient {
    private static final String PLAIN = "alibaba_plain";
    private static final String ORDERED = "alibaba_ordered";

    private static Message message(String topic, String body) {
        return new Message(topic, "tag", "key", body.getBytes(StandardCharsets.UTF_8));
    }

    private static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    private static DefaultMQPushConsumer consumer(Checks checks, String topic) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(topic);
        consumer.setNamesrvAddr(checks.namesrv);
        consumer.subscribe(topic, "tag");
        return consumer;
    }

    public static void main(String[] arguments) throws Exception {
        Checks checks = new Checks(arguments);
        checks.create("MIXED", PLAIN, ORDERED);
        DefaultMQProducer producer = new DefaultMQProducer("alibaba");
        producer.setNamesrvAddr(checks.namesrv);
        producer.start();
        DefaultMQPushConsumer plain = consumer(checks, PLAIN);
        plain.registerMessageListener((MessageListenerConcurrently) (batch, context) ->
            Checks.receive(PLAIN, body(batch.get(0))) ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        plain.start();
        DefaultMQPushConsumer ordered = consumer(checks, ORDERED);
        ordered.registerMessageListener((MessageListenerOrderly) (batch, context) -> {
            Checks.receive(ORDERED, body(batch.get(0)));
            return ConsumeOrderlyStatus.SUCCESS;
        });
        ordered.start();

        for (var scenario : List.of(List.of("sync", "one"), List.of("compressed-body", "long ".repeat(2000)), List.of("retry", FAILS_ONCE))) {
            checks.scenario(scenario.get(0), () -> {
                repeat(() -> producer.send(message(PLAIN, scenario.get(1))));
                await(PLAIN, List.of(scenario.get(1)));
            });
        }
        checks.scenario("ordered", () -> {
            for (String body : NUMBERS) {
                repeat(() -> producer.send(message(ORDERED, body), (queues, message, key) -> Collections.min(queues), null));
            }
            List<String> found = await(ORDERED, NUMBERS);
            check(found.equals(NUMBERS), found);
        });
        checks.scenario("delay-levels", () -> Checks.delayed(PLAIN, "later", Duration.ofSeconds(5), () -> {
            Message message = message(PLAIN, "later");
            message.setDelayTimeLevel(2);
            return producer.send(message);
        }));
        checks.scenario("auto-created-topic", () -> repeat(() -> producer.send(message("alibaba_created", "first"))));
        checks.finish();
    }
}
