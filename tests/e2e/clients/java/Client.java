import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/**
 * A checked producer and push consumer on the unmodified Apache client; the same source for 4.9.8 and 5.3.3.
 *
 *   flow    NAMESRV TOPIC RATE    sends RATE messages a second until its input ends, consumes them, and looks whether any acknowledged one is missing;
 *                                 each line of its input ends a phase, of which it tells what was counted, and sending goes on
 *   produce NAMESRV TOPIC COUNT   sends until COUNT are acknowledged
 *   consume NAMESRV TOPIC COUNT   a new group, from the first offset, until COUNT different ones have come
 *   refused NAMESRV TOPIC 1       sends one message, which the broker must refuse, and prints why
 *
 * -Drocketcluster.type is fifo (messages have keys, and must be consumed in the order of each), timer (they are due after 5 s), or transaction (every
 * second one stays open until the broker asks).
 * -Drocketcluster.accessKey and .secretKey sign the requests; only 5.3.3 has the class for it among its own libraries.
 * Also counted: duplicates, messages that stand in their queue before an earlier one, places of a queue that held two different messages, sends that
 * failed although the client tried again by itself, and the longest time between two acknowledgements.
 *
 * Says "ready" when messages flow, and ends with one line of JSON (a phase: "phase" and the same JSON). Exit code 1: something acknowledged did not come back in time.
 */
public class Client {
    /** So long nobody may take a message, and none may come: on a slow machine as many of them may take much longer. */
    static final long PATIENCE_NANOS = 300 * 1_000_000_000L;
    /** The interval in which routes are asked for. */
    static final int POLL_MS = Integer.getInteger("rocketcluster.pollMs", 1000);
    static final String TYPE = System.getProperty("rocketcluster.type", "normal");
    static final int KEYS = 16;
    /** Per key: the highest number that was consumed. */
    static final Map<Integer, Integer> highestOfKey = new ConcurrentHashMap<>();
    static final AtomicInteger overtaken = new AtomicInteger();
    static volatile long lastReceived = System.nanoTime();
    static final Set<String> acked = ConcurrentHashMap.newKeySet();
    static final Set<String> received = ConcurrentHashMap.newKeySet();
    static final AtomicInteger duplicates = new AtomicInteger();
    /** Per queue: offset, and the message that was read there. */
    static final Map<String, ConcurrentSkipListMap<Long, String>> queues = new ConcurrentHashMap<>();
    static final AtomicInteger rewritten = new AtomicInteger();
    /** The addresses that the producer's routes had for the brokers that answered, as JSON strings. */
    static final Set<String> brokerAddresses = new TreeSet<>();
    static int refused = 0, sent = 0;
    static long longestGapMs = 0, lastAcked = System.nanoTime();
    /** What was counted when the last phase ended. */
    static int ackedBefore = 0, refusedBefore = 0, duplicatesBefore = 0;
    static final String run = UUID.randomUUID().toString();
    static String namesrv, topic;

    public static void main(String[] args) {
        try {
            run(args);
        } catch (Throwable e) {
            e.printStackTrace();
            Runtime.getRuntime().halt(1); // the clients' threads would keep the process
        }
    }

    static void run(String[] args) throws Exception {
        System.setProperty("rocketmq.client.logLevel", "WARN");
        namesrv = args[1];
        topic = args[2];
        int number = Integer.parseInt(args[3]);
        switch (args[0]) {
            case "flow" -> flow(number);
            case "produce" -> {
                DefaultMQProducer producer = producer();
                while (acked.size() < number) send(producer);
                report(Set.of());
            }
            case "consume" -> {
                consumer();
                await(number);
                report(received.size() >= number ? Set.of() : Set.of((number - received.size()) + " of " + number));
            }
            case "refused" -> {
                // On a busy machine, the first TLS handshake alone can take the default 3 s, with a name server as with a broker.
                DefaultMQProducer producer = producer(60_000);
                try {
                    producer.send(new Message(topic, "e2e".getBytes(StandardCharsets.UTF_8)));
                    throw new IllegalStateException("the message was accepted");
                } catch (org.apache.rocketmq.client.exception.MQClientException | org.apache.rocketmq.client.exception.MQBrokerException e) {
                    System.out.println("refused: " + e + ": " + e.getCause()); // after several attempts, only the cause has the broker's sentence
                    Runtime.getRuntime().halt(0);
                }
            }
            default -> throw new IllegalArgumentException(args[0]);
        }
    }

    static void flow(int rate) throws Exception {
        AtomicInteger ended = new AtomicInteger(), phases = new AtomicInteger();
        Thread input = new Thread(() -> {
            try {
                for (int c; (c = System.in.read()) >= 0; ) if (c == '\n') phases.incrementAndGet();
            } catch (java.io.IOException e) {
                System.err.println(e);
            }
            ended.set(1);
        });
        input.setDaemon(true);
        input.start();
        DefaultMQProducer producer = producer();
        send(producer); // makes the topic, so that the consumer finds a route at once
        consumer();
        longestGapMs = refused = 0; // starting is not counted
        lastAcked = System.nanoTime();
        boolean ready = false;
        for (int told = 0; ended.get() == 0; ) {
            send(producer);
            if (told < phases.get()) {
                told++;
                System.out.println("phase " + counted(0));
                ackedBefore = acked.size();
                refusedBefore = refused;
                duplicatesBefore = duplicates.get();
                longestGapMs = 0;
            }
            if (!ready && !received.isEmpty()) {
                ready = true;
                System.out.println("ready");
            }
            Thread.sleep(1000 / rate);
        }
        await(acked.size());
        Set<String> missing = new TreeSet<>(acked);
        missing.removeAll(received);
        report(missing);
    }

    /** Signs all requests, if there is a user. */
    static RPCHook hook() throws ReflectiveOperationException {
        String accessKey = System.getProperty("rocketcluster.accessKey");
        if (accessKey == null) return null;
        Class<?> credentials = Class.forName("org.apache.rocketmq.acl.common.SessionCredentials");
        Object user = credentials.getConstructor(String.class, String.class).newInstance(accessKey, System.getProperty("rocketcluster.secretKey"));
        return (RPCHook) Class.forName("org.apache.rocketmq.acl.common.AclClientRPCHook").getConstructor(credentials).newInstance(user);
    }

    static DefaultMQProducer producer() throws Exception {
        return producer(3000);
    }

    static DefaultMQProducer producer(int timeoutMs) throws Exception {
        String group = "p-" + UUID.randomUUID();
        DefaultMQProducer producer = TYPE.equals("transaction") ? transactionProducer(group) : new DefaultMQProducer(group, hook());
        producer.setNamesrvAddr(namesrv);
        producer.setInstanceName("producer");
        producer.setPollNameServerInterval(POLL_MS);
        producer.setSendMsgTimeout(timeoutMs);
        producer.setMqClientApiTimeout(timeoutMs);
        producer.setRetryTimesWhenSendFailed(3);
        producer.start();
        return producer;
    }

    static DefaultMQProducer transactionProducer(String group) throws Exception {
        TransactionMQProducer producer = new TransactionMQProducer(group, hook());
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object number) {
                return (Integer) number % 2 == 0 ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.UNKNOW;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        return producer;
    }

    /** A consumer whose first request for a route is not answered in time does not start: another one takes its place. */
    static void consumer() throws Exception {
        String group = "c-" + UUID.randomUUID();
        for (long began = System.nanoTime(); ; ) {
            try {
                consumer(group);
                return;
            } catch (org.apache.rocketmq.client.exception.MQClientException | IllegalStateException e) {
                System.err.println("consumer: " + e);
                if (System.nanoTime() - began > PATIENCE_NANOS) throw e;
            }
        }
    }

    static void consumer(String group) throws Exception {
        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, hook(), new AllocateMessageQueueAveragely());
        consumer.setNamesrvAddr(namesrv);
        consumer.setInstanceName("consumer" + UUID.randomUUID());
        consumer.setPollNameServerInterval(POLL_MS);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        if (TYPE.equals("fifo")) {
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                messages.forEach(Client::receive);
                return ConsumeOrderlyStatus.SUCCESS;
            });
        } else {
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                messages.forEach(Client::receive);
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }
        consumer.start();
    }

    static int number(String body) {
        return Integer.parseInt(body.substring(body.lastIndexOf('-') + 1));
    }

    static void receive(MessageExt m) {
        String body = new String(m.getBody(), StandardCharsets.UTF_8);
        if (!received.add(body)) duplicates.incrementAndGet();
        else if (TYPE.equals("fifo") && highestOfKey.merge(number(body) % KEYS, number(body), Math::max) > number(body)) {
            overtaken.incrementAndGet();
            System.err.println(body + " comes after a later message of its key");
        }
        lastReceived = System.nanoTime();
        // The same place read twice, from the master or from a slave, holds the same message for ever.
        String before = queues.computeIfAbsent(m.getBrokerName() + " " + m.getQueueId(), q -> new ConcurrentSkipListMap<>())
            .put(m.getQueueOffset(), body);
        if (before != null && !before.equals(body)) {
            rewritten.incrementAndGet();
            System.err.println(m.getBrokerName() + " " + m.getQueueId() + ": " + m.getQueueOffset() + " was " + before + ", is " + body);
        }
    }

    /** One new message, again and again until it is acknowledged. */
    static void send(DefaultMQProducer producer) throws Exception {
        int number = sent++;
        String body = topic + "-" + run + "-" + number;
        long began = System.nanoTime();
        while (true) {
            try {
                Message message = new Message(topic, "e2e", body, body.getBytes(StandardCharsets.UTF_8));
                if (TYPE.equals("timer")) MessageAccessor.putProperty(message, "TIMER_DELAY_SEC", "5");
                SendResult result = switch (TYPE) {
                    case "fifo" -> producer.send(message, new SelectMessageQueueByHash(), number % KEYS);
                    case "transaction" -> producer.sendMessageInTransaction(message, number);
                    default -> producer.send(message);
                };
                String address = MQClientManager.getInstance().getOrCreateMQClientInstance(producer).findBrokerAddressInPublish(result.getMessageQueue().getBrokerName());
                if (address != null) brokerAddresses.add('"' + address + '"');
                if (result.getSendStatus() == SendStatus.SEND_OK) break;
                System.err.println("send: " + result);
            } catch (org.apache.rocketmq.client.exception.MQClientException | org.apache.rocketmq.remoting.exception.RemotingException
                     | org.apache.rocketmq.client.exception.MQBrokerException | IllegalStateException e) {
                // IllegalStateException: no name server could be reached at all
                System.err.println("send: " + e);
            }
            refused++;
            if (System.nanoTime() - began > PATIENCE_NANOS) throw new IllegalStateException("not one send succeeded in " + PATIENCE_NANOS / 1_000_000_000 + " s");
            Thread.sleep(100);
        }
        long now = System.nanoTime();
        longestGapMs = Math.max(longestGapMs, (now - lastAcked) / 1_000_000);
        lastAcked = now;
        acked.add(body);
    }

    static void await(int count) throws Exception {
        lastReceived = System.nanoTime();
        while ((received.size() < count || !received.containsAll(acked)) && System.nanoTime() - lastReceived < PATIENCE_NANOS) Thread.sleep(50);
    }

    /**
     * Own messages that lie in their queue before one that was sent earlier. A message that is stored more than once does not count: a send that had no
     * answer in time was repeated, and its first copy may come late.
     */
    static int disordered() {
        if (!TYPE.equals("normal")) return overtaken.get(); // timers and transactions have no order
        // Messages arrive meanwhile: both passes look at the same ones.
        List<List<String>> seen = queues.values().stream().map(queue -> List.copyOf(queue.values())).toList();
        Map<String, Integer> copies = new java.util.HashMap<>();
        for (var queue : seen) for (String body : queue) copies.merge(body, 1, Integer::sum);
        int count = 0;
        for (var queue : seen) {
            int highest = -1;
            for (String body : queue) {
                if (!body.contains(run) || copies.get(body) > 1) continue;
                int number = number(body);
                if (number < highest) count++;
                highest = Math.max(highest, number);
            }
        }
        return count;
    }

    /** Since the last phase ended; what is missing or out of place is of the whole run. */
    static String counted(int missing) {
        return String.format("{\"acked\": %d, \"missing\": %d, \"duplicates\": %d, \"disordered\": %d, \"rewritten\": %d, \"refused\": %d, \"longestGapMs\": %d, \"brokerAddresses\": %s}",
            acked.size() - ackedBefore, missing, duplicates.get() - duplicatesBefore, disordered(), rewritten.get(), refused - refusedBefore, longestGapMs, brokerAddresses);
    }

    static void report(Set<String> missing) {
        System.out.println(counted(missing.size()));
        missing.stream().limit(10).forEach(m -> System.err.println("missing: " + m));
        Runtime.getRuntime().halt(missing.isEmpty() ? 0 : 1); // what the clients leave open does not matter here
    }
}
