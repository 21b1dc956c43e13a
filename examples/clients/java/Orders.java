import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/** Sends three orders and consumes them. The argument is the address of a name server. */
public class Orders {
    static final String TOPIC = "orders";
    static final int COUNT = 3;

    public static void main(String[] args) throws Exception {
        send(args[0]);
        consume(args[0]);
    }

    static void send(String nameServer) throws Exception {
        var producer = new DefaultMQProducer("shop");
        producer.setNamesrvAddr(nameServer);
        producer.start();
        try {
            for (int n = 1; n <= COUNT; n++) {
                var body = "order " + n;
                var result = producer.send(new Message(TOPIC, body.getBytes(UTF_8)));
                // No exception is thrown for a message that lacks a copy or a flush.
                if (result.getSendStatus() != SendStatus.SEND_OK) {
                    throw new IllegalStateException(body + ": " + result.getSendStatus());
                }
                System.out.println("sent " + body);
            }
        } finally {
            producer.shutdown();
        }
    }

    static void consume(String nameServer) throws Exception {
        var remaining = new CountDownLatch(COUNT);
        var consumer = new DefaultMQPushConsumer("billing");
        consumer.setNamesrvAddr(nameServer);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        // Lets listeners finish before the last offsets are committed.
        consumer.setAwaitTerminationMillisWhenShutdown(5_000);
        consumer.subscribe(TOPIC, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (var message : messages) {
                System.out.println("received " + new String(message.getBody(), UTF_8));
                remaining.countDown();
            }
            // With RECONSUME_LATER, or after an exception, the messages are redelivered.
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        try {
            if (!remaining.await(1, TimeUnit.MINUTES)) {
                throw new IllegalStateException("not all orders have arrived");
            }
        } finally {
            consumer.shutdown();
        }
    }
}
