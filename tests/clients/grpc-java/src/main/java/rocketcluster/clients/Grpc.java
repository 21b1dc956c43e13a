package rocketcluster.clients;

import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientException;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.apis.consumer.FilterExpressionType;
import org.apache.rocketmq.client.apis.consumer.PushConsumer;
import org.apache.rocketmq.client.apis.consumer.SimpleConsumer;
import org.apache.rocketmq.client.apis.message.Message;
import org.apache.rocketmq.client.apis.message.MessageView;
import org.apache.rocketmq.client.apis.producer.Producer;
import org.apache.rocketmq.client.apis.producer.Transaction;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;

/**
 * What users of the 5.x client do, with its default settings: so it uses TLS. Arguments: the brokers, each as HOST:PORT:GRPCPORT. With
 * {@code -Drocketcluster.killed=FILE}, the only scenario is one during which the first broker is killed. Then the file must be created.
 */
public final class Grpc {
    private static final Duration PATIENCE = Duration.ofMinutes(3);
    private static final String RUN = Long.toString(System.currentTimeMillis() % 100_000_000, 36);
    private static final String KILLED = System.getProperty("rocketcluster.killed");
    private static final boolean DEFAULT_TIMEOUTS = System.getenv("DEFAULT_TIMEOUTS") != null;
    private static final ClientServiceProvider PROVIDER = ClientServiceProvider.loadService();

    private final String[][] brokers;
    private final ClientConfiguration configuration;

    private Grpc(String[] arguments) {
        brokers = List.of(arguments).stream().map(broker -> broker.split(":")).toArray(String[][]::new);
        // A client that knows only the broker that is killed could not find the others.
        String endpoints = List.of(brokers).stream().limit(KILLED == null ? 1 : brokers.length).map(broker -> broker[0] + ":" + broker[2]).collect(Collectors.joining(";"));
        var builder = ClientConfiguration.newBuilder().setEndpoints(endpoints);
        configuration = (KILLED != null || DEFAULT_TIMEOUTS ? builder : builder.setRequestTimeout(Duration.ofSeconds(30))).build();
    }

    private interface Scenario {
        void run(String name) throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        Grpc grpc = new Grpc(arguments);
        Map<String, Scenario> scenarios = DEFAULT_TIMEOUTS ? Map.of("simple", grpc::simple) : KILLED == null
            ? Map.of("simple", grpc::simple, "push", grpc::push, "transactions", grpc::transactions) : Map.of("killed", grpc::killed);
        int passed = 0;
        for (var scenario : scenarios.entrySet()) {
            long began = System.nanoTime();
            try {
                scenario.getValue().run(scenario.getKey());
                System.out.println("PASS " + scenario.getKey() + " " + Duration.ofNanos(System.nanoTime() - began).toMillis());
                passed++;
            } catch (Exception | AssertionError e) {
                e.printStackTrace();
                System.out.println("FAIL " + scenario.getKey() + " " + e);
            }
        }
        System.out.println(passed + " passed, " + (scenarios.size() - passed) + " failed");
        System.out.flush();
        Runtime.getRuntime().halt(passed == scenarios.size() ? 0 : 1);
    }

    /** Creates a topic for messages of this type on every broker, with the request that mqadmin sends. */
    private String create(String name, String type) throws Exception {
        return create(name, type, brokers);
    }

    private static String create(String name, String type, String[]... brokers) throws Exception {
        String topic = "T_" + RUN + "_" + name;
        String fields = "\"topic\":\"%s\",\"readQueueNums\":\"4\",\"writeQueueNums\":\"4\",\"perm\":\"6\",\"defaultTopic\":\"TBW102\",\"topicFilterType\":\"SINGLE_TAG\",\"order\":\"false\",\"attributes\":\"+message.type=%s\"";
        String request = "{\"code\":17,\"flag\":0,\"language\":\"OTHER\",\"opaque\":1,\"version\":409,\"extFields\":{" + fields.formatted(topic, type) + "}}";
        byte[] header = request.getBytes(StandardCharsets.UTF_8);
        for (String[] broker : brokers) {
            try (Socket socket = new Socket(broker[0], Integer.parseInt(broker[1]))) {
                DataOutputStream out = new DataOutputStream(socket.getOutputStream());
                out.write(ByteBuffer.allocate(8 + header.length).putInt(4 + header.length).putInt(header.length).put(header).array());
                DataInputStream in = new DataInputStream(socket.getInputStream());
                String answer = new String(in.readNBytes(in.readInt()), 4, 60, StandardCharsets.UTF_8);
                check(answer.contains("\"code\":0"), answer);
            }
        }
        return topic;
    }

    private static void check(boolean holds, Object found) {
        if (!holds) {
            throw new AssertionError(String.valueOf(found));
        }
    }

    private static void until(String what, BooleanSupplier reached) {
        long end = System.nanoTime() + PATIENCE.toNanos();
        while (!reached.getAsBoolean()) {
            check(System.nanoTime() < end, "still waiting for " + what);
            LockSupport.parkNanos(50_000_000);
        }
    }

    private static Message message(String topic, String body, String tag) {
        return PROVIDER.newMessageBuilder().setTopic(topic).setTag(tag).setKeys("key " + body).addProperty("colour", "red").setBody(body.getBytes(StandardCharsets.UTF_8)).build();
    }

    private static String body(MessageView message) {
        return StandardCharsets.UTF_8.decode(message.getBody()).toString();
    }

    private Producer producer(String topic) throws Exception {
        return PROVIDER.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic).setTransactionChecker(message -> TransactionResolution.COMMIT).build();
    }

    private SimpleConsumer consumer(String topic, FilterExpression filter) throws Exception {
        return PROVIDER.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup("G" + topic).setAwaitDuration(Duration.ofSeconds(5))
            .setSubscriptionExpressions(Map.of(topic, filter)).build();
    }

    /** Receives and acknowledges so many messages. */
    private static List<MessageView> receive(SimpleConsumer consumer, int count) throws Exception {
        List<MessageView> found = new ArrayList<>();
        long end = System.nanoTime() + PATIENCE.toNanos();
        while (found.size() < count) {
            check(System.nanoTime() < end, found.size() + " of " + count + " messages");
            for (MessageView message : consumer.receive(32, Duration.ofSeconds(30))) {
                consumer.ack(message);
                found.add(message);
            }
        }
        return found;
    }

    private void simple(String name) throws Exception {
        String topic = create("java_" + name, "NORMAL");
        try (Producer producer = producer(topic); SimpleConsumer consumer = consumer(topic, new FilterExpression("colour = 'red' AND TAGS <> 'c'", FilterExpressionType.SQL92))) {
            for (int n = 0; n < 40; n++) {
                producer.send(message(topic, Integer.toString(n), "abc".substring(n % 3, n % 3 + 1)));
            }
            Set<String> found = receive(consumer, 27).stream().map(Grpc::body).collect(Collectors.toSet());
            Set<String> expected = IntStream.range(0, 40).filter(n -> n % 3 < 2).mapToObj(Integer::toString).collect(Collectors.toSet());
            check(found.equals(expected), found);
        }
    }

    private void push(String name) throws Exception {
        String topic = create("java_" + name, "NORMAL");
        ConcurrentLinkedQueue<String> found = new ConcurrentLinkedQueue<>();
        try (Producer producer = producer(topic); PushConsumer consumer = PROVIDER.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup("G" + topic)
            .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setMessageListener(message -> {
                found.add(body(message) + " " + message.getDeliveryAttempt());
                return body(message).equals("bad") && message.getDeliveryAttempt() == 1 ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
            }).build()) {
            Set<String> expected = new TreeSet<>(Set.of("bad 1", "bad 2"));
            producer.send(message(topic, "bad", "a"));
            for (int n = 0; n < 40; n++) {
                producer.send(message(topic, Integer.toString(n), "a"));
                expected.add(n + " 1");
            }
            until("all deliveries", () -> found.size() >= expected.size());
            check(new TreeSet<>(found).equals(expected) && found.size() == expected.size(), found);
        }
    }

    private void transactions(String name) throws Exception {
        String topic = create("java_" + name, "TRANSACTION");
        try (Producer producer = producer(topic); SimpleConsumer consumer = consumer(topic, FilterExpression.SUB_ALL)) {
            for (String body : List.of("committed", "rolled back", "asked")) {
                Transaction transaction = producer.beginTransaction();
                producer.send(message(topic, body, "a"), transaction);
                switch (body) {
                    case "committed" -> transaction.commit();
                    case "rolled back" -> transaction.rollback();
                    default -> { }
                }
            }
            Set<String> found = receive(consumer, 2).stream().map(Grpc::body).collect(Collectors.toSet());
            check(found.equals(Set.of("committed", "asked")), found);
        }
    }

    /**
     * Sends and receives messages while a broker is killed. Every send is repeated until it succeeds. Each tenth message is not acknowledged when it comes for the first time,
     * so some are on lease at any moment; they must come again. The last quarter is sent after the broker was killed.
     */
    private void killed(String name) throws Exception {
        int count = 10_000;
        String topic = create("java_" + name, "NORMAL", brokers[0]);
        AtomicInteger next = new AtomicInteger();
        Set<String> sent = ConcurrentHashMap.newKeySet();
        Set<String> left = ConcurrentHashMap.newKeySet();
        Set<String> handled = ConcurrentHashMap.newKeySet();
        AtomicLong moved = new AtomicLong(System.nanoTime());
        BooleanSupplier stalls = () -> System.nanoTime() - moved.get() > PATIENCE.toNanos();
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Future<?>> loops = new ArrayList<>();
        try (Producer producer = producer(topic); SimpleConsumer consumer = consumer(topic, FilterExpression.SUB_ALL)) {
            // With many calls at once, the test is also fast on a busy machine.
            for (int thread = 0; thread < 100; thread++) {
                loops.add(threads.submit(() -> {
                    for (int n = next.getAndIncrement(); n < count; n = next.getAndIncrement()) {
                        if (n == count / 2) {
                            System.out.println("half");
                            System.out.flush();
                        } else if (n >= count / 4 * 3) {
                            until("the end of a broker", () -> Files.exists(Path.of(KILLED)));
                        }
                        String body = Integer.toString(n);
                        while (!sent.contains(body) && !stalls.getAsBoolean()) {
                            try {
                                producer.send(message(topic, body, "a"));
                                sent.add(body);
                                moved.set(System.nanoTime());
                            } catch (ClientException | RuntimeException e) {
                                LockSupport.parkNanos(100_000_000);
                            }
                        }
                    }
                    return null;
                }));
            }
            for (int thread = 0; thread < 4; thread++) {
                loops.add(threads.submit(() -> {
                    while (handled.size() < count && !stalls.getAsBoolean()) {
                        try {
                            List<CompletableFuture<Void>> acknowledged = new ArrayList<>();
                            for (MessageView message : consumer.receive(32, Duration.ofSeconds(10))) {
                                String body = body(message);
                                if (body.endsWith("7") && left.add(body)) {
                                    continue;
                                }
                                // The message counts even if the answer to its acknowledgement is lost.
                                if (handled.add(body)) {
                                    moved.set(System.nanoTime());
                                }
                                acknowledged.add(consumer.ackAsync(message));
                            }
                            acknowledged.forEach(CompletableFuture::join);
                        } catch (ClientException | RuntimeException e) {
                            LockSupport.parkNanos(100_000_000);
                        }
                    }
                    return null;
                }));
            }
            for (Future<?> loop : loops) {
                loop.get();
            }
            check(sent.size() == count && handled.size() == count, sent.size() + " messages sent, " + handled.size() + " handled");
        }
    }
}
