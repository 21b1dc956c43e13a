package rocketcluster.clients;

import static rocketcluster.clients.Rig.body;
import static rocketcluster.clients.Rig.check;
import static rocketcluster.clients.Rig.equal;
import static rocketcluster.clients.Rig.ok;
import static rocketcluster.clients.Rig.until;

import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.consumer.PullStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.RequestCallback;
import org.apache.rocketmq.client.producer.SendCallback;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** What users of a stock client do, each with a topic and a group of its own, several at a time. */
final class Scenarios {
    private interface Scenario {
        void run(Rig rig) throws Exception;
    }

    private static final Map<String, Scenario> ALL = new LinkedHashMap<>();

    static {
        // The long ones first: they mostly wait.
        ALL.put("retry-to-dlq", Scenarios::retryToDlq);
        ALL.put("clustering-shared", Scenarios::clusteringShared);
        ALL.put("ordered", Scenarios::ordered);
        ALL.put("offsets-over-restart", Scenarios::offsetsOverRestart);
        ALL.put("delay-levels", Scenarios::delayLevels);
        ALL.put("transactions", Scenarios::transactions);
        if (takesBack() != null) {
            ALL.put("delivery-times", Scenarios::deliveryTimes);
        }
        if (method(DefaultMQPushConsumer.class, "setClientRebalance") != null) {
            ALL.put("pop", Scenarios::pop);
        }
        ALL.put("lite-pull", Scenarios::litePull);
        ALL.put("sync", Scenarios::sync);
        ALL.put("async", Scenarios::async);
        ALL.put("oneway", Scenarios::oneway);
        ALL.put("batch", Scenarios::batch);
        ALL.put("broadcasting", Scenarios::broadcasting);
        ALL.put("pull", Scenarios::pull);
        ALL.put("light-queues", Scenarios::lightQueues);
        ALL.put("tags", Scenarios::tags);
        ALL.put("sql92", Scenarios::sql92);
        ALL.put("request-reply", Scenarios::requestReply);
        ALL.put("auto-created-topic", Scenarios::autoCreatedTopic);
        ALL.put("compressed-body", Scenarios::compressedBody);
        ALL.put("query-by-id-and-key", Scenarios::query);
        ALL.put("large-message", Scenarios::largeMessage);
        ALL.put("offset-search", Scenarios::offsetSearch);
        ALL.put("fast-port", Scenarios::fastPort);
        ALL.put("trace", Scenarios::trace);
        ALL.put("refusals", Scenarios::refusals);
        ALL.put("latest-offset", Scenarios::latestOffset);
        ALL.put("push-latency", Scenarios::pushLatency);
    }

    private Scenarios() {
    }

    static int run(Options options) throws Exception {
        String only = options.get("only", "");
        Set<String> chosen = only.isEmpty() ? ALL.keySet() : new HashSet<>(List.of(only.split(",")));
        for (String name : chosen) {
            if (!ALL.containsKey(name)) {
                throw new IllegalArgumentException("no scenario " + name + ", there are " + ALL.keySet());
            }
        }
        String namesrv = options.namesrv();
        String run = Long.toString(System.currentTimeMillis() % 100_000_000, 36) + options.get("suffix", "");
        DefaultMQAdminExt admin = Rig.admin(namesrv);
        ExecutorService threads = Executors.newFixedThreadPool(options.number("threads", 8));
        AtomicInteger passed = new AtomicInteger();
        AtomicInteger failed = new AtomicInteger();
        for (Map.Entry<String, Scenario> entry : ALL.entrySet()) {
            if (chosen.contains(entry.getKey())) {
                threads.execute(() -> {
                    boolean good = one(entry.getKey(), entry.getValue(), new Rig(namesrv, run, entry.getKey(), admin));
                    (good ? passed : failed).incrementAndGet();
                });
            }
        }
        threads.shutdown();
        // Each wait gives up by itself; this is for a call of a client that never returns.
        long began = System.nanoTime();
        boolean done = false;
        while (!done && Rig.stillNanos(began) < 2 * Rig.PATIENCE_NANOS) {
            done = threads.awaitTermination(1, TimeUnit.SECONDS);
        }
        if (!done) {
            Thread.getAllStackTraces().forEach((thread, stack) -> {
                if (thread.getName().startsWith("scenario ")) {
                    say("FAIL " + thread.getName().substring(9) + " still running at " + List.of(stack).subList(0, Math.min(6, stack.length)));
                    failed.incrementAndGet();
                }
            });
        }
        say(passed + " passed, " + failed + " failed");
        return failed.get() == 0 && passed.get() > 0 ? 0 : 1;
    }

    private static boolean one(String name, Scenario scenario, Rig rig) {
        long began = System.nanoTime();
        Thread.currentThread().setName("scenario " + name);
        String verdict;
        boolean good = false;
        try (rig) {
            scenario.run(rig);
            verdict = "PASS " + name + " " + TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - began);
            good = true;
        } catch (Throwable e) {
            verdict = "FAIL " + name + " " + (e instanceof Rig.Failed ? e.getMessage() : e.toString()).replace('\n', ' ');
            if (!(e instanceof Rig.Failed)) {
                e.printStackTrace();
            }
        }
        say(verdict);
        Thread.currentThread().setName("idle");
        return good;
    }

    private static synchronized void say(String line) {
        System.out.println(line);
        System.out.flush();
    }

    private static Message message(String topic, String body) {
        return new Message(topic, body.getBytes(StandardCharsets.UTF_8));
    }

    private static Set<String> numbered(String prefix, int count) {
        Set<String> bodies = new TreeSet<>();
        for (int i = 0; i < count; i++) {
            bodies.add(prefix + i);
        }
        return bodies;
    }

    private static void sendAll(DefaultMQProducer producer, String topic, Collection<String> bodies) throws Exception {
        for (String body : bodies) {
            ok(producer.send(message(topic, body)));
        }
    }

    private static void sync(Rig rig) throws Exception {
        int queues = rig.createTopic().size();
        DefaultMQProducer producer = rig.producer();
        Map<MessageQueue, Long> next = new HashMap<>();
        Set<String> ids = new HashSet<>();
        for (String body : numbered("sync ", 100)) {
            SendResult result = ok(producer.send(message(rig.topic, body)));
            check(ids.add(result.getMsgId()), "the same id twice: " + result.getMsgId());
            equal(next.getOrDefault(result.getMessageQueue(), 0L), result.getQueueOffset(), "queue offset");
            next.put(result.getMessageQueue(), result.getQueueOffset() + 1);
            equal("DefaultRegion", result.getRegionId(), "region");
            equal(32, result.getOffsetMsgId().length(), "length of the offset message id");
        }
        equal(queues, next.size(), "queues used in turn");
        Inbox inbox = new Inbox();
        rig.start(rig.newPushConsumer(), "*", inbox);
        inbox.exactly(numbered("sync ", 100));
    }

    private static void async(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        CountDownLatch answered = new CountDownLatch(200);
        ConcurrentLinkedQueue<Throwable> errors = new ConcurrentLinkedQueue<>();
        for (int i = 0; i < 200; i++) {
            producer.send(message(rig.topic, "async " + i), new SendCallback() {
                @Override
                public void onSuccess(SendResult result) {
                    Rig.moved();
                    answered.countDown();
                }

                @Override
                public void onException(Throwable e) {
                    errors.add(e);
                    answered.countDown();
                }
            });
        }
        until("200 answers", () -> answered.getCount() == 0);
        check(errors.isEmpty(), errors.size() + " sends failed: " + errors.peek());
        until("200 stored messages", () -> rig.stored(rig.topic) == 200);
    }

    private static void oneway(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        for (int i = 0; i < 50; i++) {
            producer.sendOneway(message(rig.topic, "oneway " + i));
        }
        until("50 stored messages", () -> rig.stored(rig.topic) == 50);
    }

    private static void batch(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        List<Message> messages = new ArrayList<>();
        for (String body : numbered("batch ", 20)) {
            messages.add(new Message(rig.topic, "tag", "key-" + body.substring(6), body.getBytes(StandardCharsets.UTF_8)));
        }
        SendResult result = ok(producer.send(messages));
        equal(20, result.getMsgId().split(",").length, "ids in the result");
        equal(20, result.getOffsetMsgId().split(",").length, "offset ids in the result");
        equal(0L, result.getQueueOffset(), "offset of the first");
        equal(20L, ok(producer.send(messages, result.getMessageQueue())).getQueueOffset(), "offset of the second batch's first");
        Inbox inbox = new Inbox();
        rig.start(rig.newPushConsumer(), "tag", inbox);
        until("40 messages", () -> inbox.size() == 40);
        equal(numbered("batch ", 20), inbox.bodies(), "bodies");
        for (MessageExt message : inbox.all()) {
            equal("key-" + body(message).substring(6), message.getKeys(), "key");
            equal(result.getMessageQueue().getQueueId(), message.getQueueId(), "queue");
        }
        until("a message of the batch by its key",
            () -> rig.admin.queryMessage(rig.topic, "key-7", 32, 0, Long.MAX_VALUE).getMessageList().size() == 2);
    }

    private static void ordered(Rig rig) throws Exception {
        int half = rig.createTopic().size() / 2;
        DefaultMQProducer producer = rig.producer();
        Map<String, List<Integer>> steps = new ConcurrentHashMap<>();
        AtomicInteger received = new AtomicInteger();
        AtomicBoolean suspended = new AtomicBoolean();
        List<DefaultMQPushConsumer> consumers = List.of(rig.newPushConsumer(), rig.newPushConsumer());
        for (DefaultMQPushConsumer consumer : consumers) {
            consumer.setSuspendCurrentQueueTimeMillis(100);
            consumer.subscribe(rig.topic, "*");
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                if (suspended.compareAndSet(false, true)) {
                    return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
                for (MessageExt message : messages) {
                    String[] parts = body(message).split(" ");
                    steps.computeIfAbsent(parts[0], order -> new ArrayList<>()).add(Integer.valueOf(parts[1]));
                    received.incrementAndGet();
                    Rig.moved();
                }
                return ConsumeOrderlyStatus.SUCCESS;
            });
            rig.start(consumer);
        }
        // A message that is consumed while its queue moves to the second consumer may come again there.
        until("half of the queues at each consumer", () -> consumers.stream().allMatch(one -> owned(one, rig.topic).size() == half));
        for (int step = 0; step < 10; step++) {
            for (int order = 0; order < 16; order++) {
                ok(producer.send(message(rig.topic, "order" + order + " " + step), (queues, message, argument) ->
                    queues.get((Integer) argument % queues.size()), order));
            }
        }
        until("160 messages in order", () -> received.get() >= 160);
        equal(160, received.get(), "messages received");
        for (Map.Entry<String, List<Integer>> order : steps.entrySet()) {
            equal(List.of(0, 1, 2, 3, 4, 5, 6, 7, 8, 9), order.getValue(), order.getKey());
        }
    }

    private static Set<MessageQueue> owned(DefaultMQPushConsumer consumer, String topic) {
        Set<MessageQueue> queues = new HashSet<>();
        consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().forEach((queue, state) -> {
            if (queue.getTopic().equals(topic) && !state.isDropped()) {
                queues.add(queue);
            }
        });
        return queues;
    }

    /** Two consumers share the queues as soon as the second is there (code 40, not the 20 s tick), and one takes all over when the other leaves. */
    private static void clusteringShared(Rig rig) throws Exception {
        int queues = rig.createTopic().size();
        DefaultMQProducer producer = rig.producer();
        Inbox first = new Inbox();
        Inbox second = new Inbox();
        DefaultMQPushConsumer one = rig.start(rig.newPushConsumer(), "*", first);
        until("all queues at the first consumer", () -> owned(one, rig.topic).size() == queues);
        sendAll(producer, rig.topic, numbered("alone ", 16));
        first.exactly(numbered("alone ", 16));

        DefaultMQPushConsumer two = rig.newPushConsumer();
        rig.start(two, "*", second);
        until("half of the queues at each consumer",
            () -> owned(one, rig.topic).size() == queues / 2 && owned(two, rig.topic).size() == queues / 2);
        Set<MessageQueue> both = owned(one, rig.topic);
        both.retainAll(owned(two, rig.topic));
        check(both.isEmpty(), "queues owned by both: " + both);
        Set<String> shared = numbered("shared ", 64);
        sendAll(producer, rig.topic, shared);
        until("64 messages at the two", () -> {
            Set<String> got = first.bodies();
            got.addAll(second.bodies());
            return got.containsAll(shared);
        });
        // What the first had read ahead of committing may come again to the second; nothing of "shared" may.
        List<String> all = new ArrayList<>();
        first.all().forEach(message -> all.add(body(message)));
        second.all().forEach(message -> all.add(body(message)));
        equal(64L, all.stream().filter(shared::contains).count(), "messages received by the two together");
        equal(32L, second.all().stream().filter(message -> shared.contains(body(message))).count(), "messages received by the second");

        two.shutdown();
        until("all queues back at the first consumer", () -> owned(one, rig.topic).size() == queues);
        sendAll(producer, rig.topic, numbered("again ", 16));
        first.atLeast(numbered("again ", 16));
    }

    /** The type of the argument moved between packages from 4.x to 5.x. */
    private static void broadcast(DefaultMQPushConsumer consumer) throws Exception {
        for (var method : DefaultMQPushConsumer.class.getMethods()) {
            if (method.getName().equals("setMessageModel")) {
                for (Object model : method.getParameterTypes()[0].getEnumConstants()) {
                    if (model.toString().equals("BROADCASTING") || ((Enum<?>) model).name().equals("BROADCASTING")) {
                        method.invoke(consumer, model);
                        return;
                    }
                }
            }
        }
        throw new IllegalStateException("no setMessageModel");
    }

    private static void broadcasting(Rig rig) throws Exception {
        rig.createTopic();
        Set<String> bodies = numbered("all ", 32);
        sendAll(rig.producer(), rig.topic, bodies);
        Inbox[] inboxes = {new Inbox(), new Inbox()};
        for (Inbox inbox : inboxes) {
            DefaultMQPushConsumer consumer = rig.newPushConsumer();
            broadcast(consumer);
            rig.start(consumer, "*", inbox);
        }
        for (Inbox inbox : inboxes) {
            inbox.exactly(bodies);
        }
    }

    private static void pull(Rig rig) throws Exception {
        List<MessageQueue> queues = rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        MessageQueue queue = queues.get(3);
        for (int i = 0; i < 40; i++) {
            ok(producer.send(message(rig.topic, "pull " + i), queue));
        }
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer(rig.group);
        rig.connect(consumer);
        consumer.start();
        rig.onClose(consumer::shutdown);
        equal(queues.size(), consumer.fetchSubscribeMessageQueues(rig.topic).size(), "queues to subscribe");
        long offset = 0;
        List<String> bodies = new ArrayList<>();
        while (offset < 40) {
            PullResult result = consumer.pull(queue, "*", offset, 16);
            equal(PullStatus.FOUND, result.getPullStatus(), "status at offset " + offset);
            equal(0L, result.getMinOffset(), "minimum offset");
            equal(40L, result.getMaxOffset(), "maximum offset");
            result.getMsgFoundList().forEach(message -> bodies.add(body(message)));
            check(result.getNextBeginOffset() > offset, "no progress at offset " + offset);
            check(result.getMsgFoundList().size() <= 16, "more messages than asked for");
            offset = result.getNextBeginOffset();
        }
        for (int i = 0; i < 40; i++) {
            equal("pull " + i, bodies.get(i), "message " + i);
        }
        equal(PullStatus.NO_NEW_MSG, consumer.pull(queue, "*", 40, 16).getPullStatus(), "status at the end");
        PullResult beyond = consumer.pull(queue, "*", 1000, 16);
        equal(PullStatus.OFFSET_ILLEGAL, beyond.getPullStatus(), "status beyond the end");
        equal(40L, beyond.getNextBeginOffset(), "where to go on from beyond the end");
        equal(PullStatus.NO_NEW_MSG, consumer.pull(queues.get(1), "*", 0, 16).getPullStatus(), "status of an empty queue");
        PullResult unmatched = consumer.pull(queue, "other", 0, 16);
        equal(PullStatus.NO_MATCHED_MSG, unmatched.getPullStatus(), "status when no tag matches");
        check(unmatched.getNextBeginOffset() > 0, "no progress when no tag matches");

        // A held pull answers as soon as a message arrives.
        AtomicInteger woken = new AtomicInteger();
        Thread waiting = new Thread(() -> {
            try {
                PullResult result = consumer.pullBlockIfNotFound(queue, "*", 40, 16);
                woken.set(result.getPullStatus() == PullStatus.FOUND && body(result.getMsgFoundList().get(0)).equals("woken") ? 1 : -1);
            } catch (Exception e) {
                woken.set(-1);
            }
        });
        waiting.start();
        waiting.join(500);
        check(waiting.isAlive(), "a pull at the end of the queue was not held");
        long began = System.nanoTime();
        ok(producer.send(message(rig.topic, "woken"), queue));
        long allowed = atOnce(3_000, began);
        until("the held pull", () -> woken.get() != 0);
        check(millisSince(began) < allowed, "a held pull was answered only after " + millisSince(began) + " ms");
        equal(1, woken.get(), "held pull answered with the message");

        consumer.updateConsumeOffset(queue, 33);
        consumer.getDefaultMQPullConsumerImpl().getOffsetStore().persist(queue);
        until("the stored offset", () -> consumer.fetchConsumeOffset(queue, true) == 33);
    }

    /** As rocketmq-mqtt does it: a message is also in the light queues that it names. */
    private static void lightQueues(Rig rig) throws Exception {
        MessageQueue own = rig.createTopic().get(0);
        MessageQueue all = new MessageQueue("%LMQ%" + rig.topic + "%all", own.getBrokerName(), 0);
        MessageQueue odd = new MessageQueue("%LMQ%" + rig.topic + "%odd", own.getBrokerName(), 0);
        DefaultMQProducer producer = rig.producer();
        for (int i = 0; i < 40; i++) {
            Message message = message(rig.topic, "light " + i);
            MessageAccessor.putProperty(message, "INNER_MULTI_DISPATCH", i % 2 == 0 ? all.getTopic() : odd.getTopic() + "," + all.getTopic());
            ok(producer.send(message, own));
        }
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer("%LMQ%" + rig.group);
        rig.connect(consumer);
        consumer.start();
        rig.onClose(consumer::shutdown);
        // Light queues have no route. The client learns the broker's address with the route of the messages' own topic.
        equal(40L, consumer.maxOffset(own), "messages in their own queue");
        equal(40L, consumer.maxOffset(all), "messages in the queue of all");
        equal(20L, consumer.maxOffset(odd), "messages in the queue of the odd ones");
        equal(0L, consumer.minOffset(odd), "minimum offset");
        long offset = 0;
        while (offset < 20) {
            PullResult result = consumer.pull(odd, "*", offset, 16);
            equal(PullStatus.FOUND, result.getPullStatus(), "status at offset " + offset);
            for (MessageExt message : result.getMsgFoundList()) {
                equal("light " + (2 * offset + 1), body(message), "message " + offset);
                equal(rig.topic, message.getTopic(), "topic");
                equal(offset + "," + (2 * offset + 1), message.getProperty("INNER_MULTI_QUEUE_OFFSET"), "offsets in the light queues");
                offset++;
            }
            equal(offset, result.getNextBeginOffset(), "next offset");
        }
        equal(PullStatus.NO_NEW_MSG, consumer.pull(odd, "*", 20, 16).getPullStatus(), "status at the end");
        CompletableFuture<PullResult> held = CompletableFuture.supplyAsync(() -> {
            try {
                return consumer.pullBlockIfNotFound(odd, "*", 20, 16);
            } catch (Exception e) {
                throw new IllegalStateException(e);
            }
        });
        Message last = message(rig.topic, "the last");
        MessageAccessor.putProperty(last, "INNER_MULTI_DISPATCH", odd.getTopic());
        ok(producer.send(last, own));
        equal("the last", body(held.get().getMsgFoundList().get(0)), "message of a held pull");
        consumer.updateConsumeOffset(odd, 7);
        consumer.getDefaultMQPullConsumerImpl().getOffsetStore().persist(odd);
        until("the stored offset", () -> consumer.fetchConsumeOffset(odd, true) == 7);
    }

    private static long millisSince(long nanoTime) {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - nanoTime);
    }

    /** What "at once" may take: the given time, and on a slow machine some times as long as the request that has just been answered. */
    private static long atOnce(long millis, long requestBegan) {
        return millis + 10 * millisSince(requestBegan);
    }

    private static DefaultLitePullConsumer litePullConsumer(Rig rig, String group) {
        DefaultLitePullConsumer consumer = new DefaultLitePullConsumer(group);
        rig.connect(consumer);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setAutoCommit(false);
        return consumer;
    }

    private static void poll(DefaultLitePullConsumer consumer, Set<String> expected) {
        Inbox inbox = new Inbox();
        until(expected.size() + " messages polled", () -> {
            inbox.add(consumer.poll(200));
            return inbox.bodies().containsAll(expected);
        });
        inbox.exactly(expected);
    }

    private static void litePull(Rig rig) throws Exception {
        List<MessageQueue> queues = rig.createTopic();
        Set<String> bodies = numbered("lite ", 40);
        sendAll(rig.producer(), rig.topic, bodies);
        DefaultLitePullConsumer subscribed = litePullConsumer(rig, rig.group);
        subscribed.subscribe(rig.topic, "*");
        subscribed.start();
        poll(subscribed, bodies);
        subscribed.commitSync();
        subscribed.getOffsetStore().persistAll(new HashSet<>(queues));
        until("committed offsets", () -> {
            long sum = 0;
            for (MessageQueue queue : queues) {
                sum += subscribed.committed(queue);
            }
            return sum == 40;
        });
        MessageQueue queue = queues.get(0);
        subscribed.seek(queue, 2);
        MessageExt[] again = new MessageExt[1];
        until("a message after seek", () -> {
            List<MessageExt> messages = subscribed.poll(200);
            again[0] = messages.isEmpty() ? null : messages.get(0);
            return again[0] != null;
        });
        equal(2L, again[0].getQueueOffset(), "offset after seek");
        subscribed.shutdown();

        DefaultLitePullConsumer assigned = litePullConsumer(rig, rig.group + "_assigned");
        assigned.start();
        rig.onClose(assigned::shutdown);
        assigned.assign(queues);
        for (MessageQueue each : queues) {
            assigned.seekToBegin(each);
        }
        poll(assigned, bodies);
    }

    private static void tags(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        Inbox either = new Inbox();
        rig.start(rig.newPushConsumer(), "TagA || TagC", either);
        // "Aa" and "BB" have the same hash: the broker lets both through, the client keeps its own.
        Inbox colliding = new Inbox();
        DefaultMQPushConsumer other = new DefaultMQPushConsumer(rig.group + "_colliding", Rig.hook(), new AllocateMessageQueueAveragely());
        rig.connect(other);
        other.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        rig.start(other, "Aa", colliding);
        String[] tags = {"TagA", "TagB", "TagC", "Aa", "BB", ""};
        Set<String> forEither = new TreeSet<>();
        Set<String> forColliding = new TreeSet<>();
        for (int i = 0; i < 60; i++) {
            String tag = tags[i % tags.length];
            String body = "tagged " + i;
            ok(producer.send(new Message(rig.topic, tag, body.getBytes(StandardCharsets.UTF_8))));
            if (tag.equals("TagA") || tag.equals("TagC")) {
                forEither.add(body);
            }
            if (tag.equals("Aa")) {
                forColliding.add(body);
            }
        }
        either.exactly(forEither);
        colliding.exactly(forColliding);
    }

    /** The broker filters by properties, for messages that wait already and for those that come; a faulty expression keeps the consumer from starting. */
    private static void sql92(Rig rig) throws Exception {
        List<MessageQueue> queues = rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        Set<String> expected = new TreeSet<>();
        Inbox inbox = new Inbox();
        String expression = "price BETWEEN 5 AND 7 AND region IN ('eu', 'us') OR vip = TRUE";
        for (int i = 0; i < 80; i++) {
            if (i == 40) {
                DefaultMQPushConsumer consumer = rig.newPushConsumer();
                consumer.subscribe(rig.topic, MessageSelector.bySql(expression));
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    inbox.add(messages);
                    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                });
                rig.start(consumer);
                inbox.exactly(new TreeSet<>(expected));
            }
            Message message = message(rig.topic, "sql " + i);
            String region = i % 3 == 0 ? "eu" : i % 3 == 1 ? "us" : "cn";
            message.putUserProperty("price", Integer.toString(i % 10));
            message.putUserProperty("region", region);
            if (i % 16 == 0) {
                message.putUserProperty("vip", "true");
            }
            ok(producer.send(message));
            if (i % 10 >= 5 && i % 10 <= 7 && !region.equals("cn") || i % 16 == 0) {
                expected.add("sql " + i);
            }
        }
        inbox.exactly(expected);

        DefaultMQPullConsumer puller = new DefaultMQPullConsumer(rig.group + "_pull");
        rig.connect(puller);
        // A pull with an expression needs the broker's version, which a client learns from a heartbeat after its first pull.
        puller.setHeartbeatBrokerInterval(500);
        puller.start();
        rig.onClose(puller::shutdown);
        until("the broker's version", () -> puller.pull(queues.get(0), MessageSelector.bySql(expression), 0, 1) != null);
        Set<String> pulled = new TreeSet<>();
        for (MessageQueue queue : queues) {
            for (long offset = 0, end = puller.maxOffset(queue); offset < end; ) {
                long from = offset;
                PullResult result = Rig.answered(() -> puller.pull(queue, MessageSelector.bySql(expression), from, 32));
                if (result.getPullStatus() == PullStatus.FOUND) {
                    result.getMsgFoundList().forEach(found -> pulled.add(body(found)));
                }
                check(result.getNextBeginOffset() > offset, "a pull that does not go on: " + result);
                offset = result.getNextBeginOffset();
            }
        }
        equal(expected, pulled, "bodies of pulls");

        DefaultMQPushConsumer faulty = new DefaultMQPushConsumer(rig.group + "_faulty");
        rig.connect(faulty);
        faulty.subscribe(rig.topic, MessageSelector.bySql("price > 'x'"));
        faulty.registerMessageListener((MessageListenerConcurrently) (messages, context) -> ConsumeConcurrentlyStatus.CONSUME_SUCCESS);
        try {
            faulty.start();
            rig.onClose(faulty::shutdown);
            throw new Rig.Failed("a consumer with a faulty expression started");
        } catch (MQClientException e) {
            check(e.toString().contains("23"), "refused otherwise: " + e);
        }
    }

    /** Replies reach the producer that asked, whichever master they are sent to. */
    private static void requestReply(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer replier = new DefaultMQProducer(rig.group + "_R");
        replier.setSendMsgTimeout(Rig.REQUEST_MILLIS);
        rig.connect(replier);
        replier.start();
        rig.onClose(replier::shutdown);
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        consumer.subscribe(rig.topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            for (MessageExt message : messages) {
                try {
                    replier.send(MessageUtil.createReplyMessage(message, ("re: " + body(message)).getBytes(StandardCharsets.UTF_8)));
                } catch (Exception e) {
                    System.err.println("the reply to " + body(message) + ": " + e);
                }
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        rig.start(consumer);
        DefaultMQProducer asker = rig.producer();
        for (int i = 0; i < 12; i++) {
            // The client of 5.3.3 takes the answer to its send for the reply, without a message. So its blocking request() always
            // fails, and the callback is called twice.
            CompletableFuture<Message> answer = new CompletableFuture<>();
            asker.request(message(rig.topic, "question " + i), new RequestCallback() {
                @Override
                public void onSuccess(Message reply) {
                    if (reply != null) {
                        answer.complete(reply);
                    }
                }

                @Override
                public void onException(Throwable reason) {
                    answer.completeExceptionally(reason);
                }
            }, Rig.REQUEST_MILLIS);
            Message reply = answer.get(2L * Rig.REQUEST_MILLIS, TimeUnit.MILLISECONDS);
            equal("re: question " + i, new String(reply.getBody(), StandardCharsets.UTF_8), "the reply");
            Rig.moved();
        }
    }

    private static void retryToDlq(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        consumer.setMaxReconsumeTimes(2);
        Inbox inbox = new Inbox();
        consumer.subscribe(rig.topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            inbox.add(messages);
            if (body(messages.get(0)).startsWith("bad")) {
                // The first retry at the level the broker chooses (10 s), the second after 1 s.
                context.setDelayLevelWhenNextConsume(messages.get(0).getReconsumeTimes() == 0 ? 0 : 1);
                return ConsumeConcurrentlyStatus.RECONSUME_LATER;
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        rig.start(consumer);
        DefaultMQProducer producer = rig.producer();
        SendResult bad = ok(producer.send(new Message(rig.topic, "tag", "key", "bad".getBytes(StandardCharsets.UTF_8))));
        ok(producer.send(message(rig.topic, "good")));
        until("three deliveries of the bad message",
            () -> inbox.all().stream().filter(message -> body(message).equals("bad")).count() == 3);
        int times = 0;
        for (MessageExt message : inbox.all()) {
            if (body(message).equals("bad")) {
                equal(times++, message.getReconsumeTimes(), "reconsume times");
                equal(rig.topic, message.getTopic(), "topic shown to the listener");
                equal("tag", message.getTags(), "tag");
                equal("key", message.getKeys(), "key");
                equal(bad.getMsgId(), message.getMsgId(), "message id");
            }
        }
        until("the dead letter", () -> rig.stored("%DLQ%" + rig.group) == 1);
        equal(4, inbox.size(), "deliveries in all");
    }

    private static void delayLevels(Rig rig) throws Exception {
        int queues = rig.createTopic().size();
        Map<String, Long> arrived = new ConcurrentHashMap<>();
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        consumer.subscribe(rig.topic, "delayed");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> arrived.putIfAbsent(body(message), System.currentTimeMillis()));
            inbox.add(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        rig.start(consumer);
        until("all queues at the consumer", () -> owned(consumer, rig.topic).size() == queues);
        DefaultMQProducer producer = rig.producer();
        Map<String, Long> sent = new HashMap<>();
        int[] seconds = {0, 1, 5, 10};
        for (int level = 0; level < seconds.length; level++) {
            Message message = new Message(rig.topic, "delayed", "level " + level, ("level " + level).getBytes(StandardCharsets.UTF_8));
            message.setDelayTimeLevel(level);
            sent.put("level " + level, System.currentTimeMillis());
            ok(producer.send(message));
        }
        inbox.exactly(sent.keySet());
        for (int level = 0; level < seconds.length; level++) {
            long took = arrived.get("level " + level) - sent.get("level " + level);
            check(took >= seconds[level] * 1000L - 50, "level " + level + " came after " + took + " ms");
            // The first is not delayed: it tells what the way alone takes here.
            long way = arrived.get("level 0") - sent.get("level 0");
            check(took <= seconds[level] * 1000L + 8000 + 10 * way, "level " + level + " came only after " + took + " ms");
        }
        for (MessageExt message : inbox.all()) {
            equal(rig.topic, message.getTopic(), "topic");
            equal(body(message), message.getKeys(), "key");
        }
    }

    /** What the producer decides is the first word of a message. "later" and "never" are decided when the broker asks for the second time. */
    private static void transactions(Rig rig) throws Exception {
        rig.createTopic();
        Map<String, Integer> asked = new ConcurrentHashMap<>();
        TransactionMQProducer producer = rig.connect(new TransactionMQProducer(rig.group + "_T"));
        producer.setSendMsgTimeout(Rig.REQUEST_MILLIS);
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return decided(new String(message.getBody(), StandardCharsets.UTF_8), 0);
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                Rig.moved();
                return decided(body(message), asked.merge(body(message), 1, Integer::sum));
            }
        });
        producer.start();
        rig.onClose(producer::shutdown);
        Set<String> expected = new TreeSet<>();
        for (int i = 0; i < 10; i++) {
            for (String decision : List.of("commit", "rollback", "later", "never")) {
                String body = decision + " " + i;
                Message message = new Message(rig.topic, "tag", "key" + i, body.getBytes(StandardCharsets.UTF_8));
                SendResult result = ok(producer.sendMessageInTransaction(message, null));
                equal(message.getTransactionId(), result.getMsgId(), "transaction id");
                if (decision.equals("commit") || decision.equals("later")) {
                    expected.add(body);
                }
            }
        }
        until("the last answers", () -> asked.entrySet().stream().filter(e -> e.getKey().startsWith("never") && e.getValue() >= 2).count() == 10);
        Inbox inbox = new Inbox();
        rig.start(rig.newPushConsumer(), "tag", inbox);
        inbox.exactly(expected);
        for (MessageExt message : inbox.all()) {
            equal(rig.topic, message.getTopic(), "topic");
            equal(message.getMsgId(), message.getTransactionId(), "transaction id at the consumer");
        }
    }

    private static LocalTransactionState decided(String body, int asked) {
        if (body.startsWith("commit") || body.startsWith("later") && asked >= 2) {
            return LocalTransactionState.COMMIT_MESSAGE;
        }
        return body.startsWith("rollback") || asked >= 2 ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.UNKNOW;
    }

    /** A method that not every version of the client has. */
    private static Method method(Class<?> type, String name) {
        for (Method method : type.getMethods()) {
            if (method.getName().equals(name)) {
                return method;
            }
        }
        return null;
    }

    /** Clients before 5.3 cannot take a message back, nor ask for a time. */
    private static Method takesBack() {
        return method(DefaultMQProducer.class, "recallMessage");
    }

    /** A group of 5.x changes from pulls to pops and back while it consumes. */
    private static void pop(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        method(DefaultMQPushConsumer.class, "setClientRebalance").invoke(consumer, false);
        Inbox inbox = new Inbox();
        consumer.subscribe(rig.topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            inbox.add(messages);
            MessageExt first = messages.get(0);
            return body(first).equals("bad") && first.getReconsumeTimes() == 0 ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        rig.start(consumer);
        DefaultMQProducer producer = rig.producer();
        Set<String> sent = new TreeSet<>();
        for (String mode : List.of("POP", "PULL")) {
            Set<String> before = numbered("before " + mode + " ", 40);
            sendAll(producer, rig.topic, before);
            int masters = consumes(rig, mode);
            Set<String> meanwhile = numbered("meanwhile " + mode + " ", 40);
            sendAll(producer, rig.topic, meanwhile);
            sent.addAll(before);
            sent.addAll(meanwhile);
            until("the consumer to use " + mode, () -> popped(rig, consumer) == (mode.equals("POP") ? masters : 0));
            Set<String> after = numbered("after " + mode + " ", 40);
            sendAll(producer, rig.topic, after);
            sent.addAll(after);
            inbox.atLeast(sent);
            if (mode.equals("POP")) {
                ok(producer.send(message(rig.topic, "bad")));
                until("the second delivery of the bad message",
                    () -> inbox.all().stream().anyMatch(message -> body(message).equals("bad") && message.getReconsumeTimes() == 1));
                equal(1L, rig.stored("%RETRY%" + rig.group + "_" + rig.topic), "messages in the retry topic for pops");
            }
        }
    }

    /** Tells every master how the group consumes the topic. Returns the number of masters. */
    private static int consumes(Rig rig, String mode) throws Exception {
        Method set = method(DefaultMQAdminExt.class, "setMessageRequestMode");
        Object value = List.of(set.getParameterTypes()[3].getEnumConstants()).stream().filter(one -> one.toString().equals(mode)).findFirst().orElseThrow();
        int masters = 0;
        for (var broker : rig.admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            String master = broker.getBrokerAddrs().get(0L);
            if (master != null) {
                // The group exists after the consumer's first heartbeat.
                until("the mode " + mode, () -> {
                    set.invoke(rig.admin, master, rig.topic, rig.group, value, 0, (long) Rig.REQUEST_MILLIS);
                    return true;
                });
                masters++;
            }
        }
        return masters;
    }

    /** Number of queues of the topic that a consumer pops from. */
    private static int popped(Rig rig, DefaultMQPushConsumer consumer) throws Exception {
        Object info = rig.admin.getConsumerRunningInfo(rig.group, consumer.buildMQClientId(), false);
        Map<?, ?> queues = (Map<?, ?>) method(info.getClass(), "getMqPopTable").invoke(info);
        return (int) queues.keySet().stream().filter(queue -> ((MessageQueue) queue).getTopic().equals(rig.topic)).count();
    }

    private static void deliveryTimes(Rig rig) throws Exception {
        rig.createTopic();
        Map<String, Long> arrived = new ConcurrentHashMap<>();
        Inbox inbox = new Inbox();
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        consumer.subscribe(rig.topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> arrived.putIfAbsent(body(message), System.currentTimeMillis()));
            inbox.add(messages);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        rig.start(consumer);
        DefaultMQProducer producer = rig.producer();
        Map<String, Long> due = new HashMap<>();
        SendResult unwanted = null;
        for (String name : List.of("setDelayTimeSec", "setDelayTimeMs", "setDeliverTimeMs", "unwanted", "last")) {
            String method = name.startsWith("set") ? name : "setDeliverTimeMs";
            // Counted from each send, because a message can be taken back only before it is due.
            long at = System.currentTimeMillis() + (name.equals("last") ? 12_000 : 6_000);
            long value = switch (method) {
                case "setDelayTimeSec" -> 6;
                case "setDelayTimeMs" -> 6_000;
                default -> at;
            };
            Message message = new Message(rig.topic, name.getBytes(StandardCharsets.UTF_8));
            Message.class.getMethod(method, long.class).invoke(message, value);
            SendResult sent = producer.send(message);
            ok(sent);
            if (name.equals("unwanted")) {
                unwanted = sent;
                String handle = (String) SendResult.class.getMethod("getRecallHandle").invoke(sent);
                equal(sent.getMsgId(), takesBack().invoke(producer, rig.topic, handle), "what was taken back");
            } else {
                due.put(name, at);
            }
        }
        check(unwanted != null, "nothing was taken back");
        // The last one is due after the one that was taken back.
        inbox.exactly(due.keySet());
        due.forEach((name, at) -> check(arrived.get(name) >= at, name + " came " + (at - arrived.get(name)) + " ms early"));
    }

    private static void autoCreatedTopic(Rig rig) throws Exception {
        DefaultMQProducer producer = rig.producer();
        Set<String> bodies = numbered("auto ", 40);
        sendAll(producer, rig.topic, bodies);
        until("a route", () -> !producer.fetchPublishMessageQueues(rig.topic).isEmpty());
        if (Boolean.getBoolean("rocketcluster.servers")) {
            // Unlike the original, the topic is on every master at once.
            until("4 queues on each of the masters", () ->
                producer.fetchPublishMessageQueues(rig.topic).size() == 4 * rig.admin.examineBrokerClusterInfo().getBrokerAddrTable().size());
        }
        Inbox inbox = new Inbox();
        rig.start(rig.newPushConsumer(), "*", inbox);
        inbox.exactly(bodies);
    }

    private static void compressedBody(Rig rig) throws Exception {
        rig.createTopic();
        String body = "compress me ".repeat(3000);
        ok(rig.producer().send(message(rig.topic, body)));
        Inbox inbox = new Inbox();
        rig.start(rig.newPushConsumer(), "*", inbox);
        inbox.exactly(Set.of(body));
        MessageExt message = inbox.all().get(0);
        check(message.getStoreSize() < 4000, "stored uncompressed, " + message.getStoreSize() + " bytes");
    }

    private static void query(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        String[] keys = {"Aa", "BB", "one two", "two"};
        Map<String, SendResult> results = new HashMap<>();
        for (String key : keys) {
            results.put(key, ok(producer.send(new Message(rig.topic, "tag", key, ("key " + key).getBytes(StandardCharsets.UTF_8)))));
        }
        Map<String, Integer> expected = Map.of("Aa", 1, "BB", 1, "one", 1, "two", 2);
        for (Map.Entry<String, Integer> entry : expected.entrySet()) {
            until(entry.getValue() + " messages by key " + entry.getKey(), () ->
                rig.admin.queryMessage(rig.topic, entry.getKey(), 32, 0, Long.MAX_VALUE).getMessageList().size() == entry.getValue());
        }
        for (String key : keys) {
            SendResult result = results.get(key);
            for (String id : List.of(result.getMsgId(), result.getOffsetMsgId())) {
                MessageExt[] found = new MessageExt[1];
                until("the message with id " + id, () -> {
                    found[0] = rig.admin.viewMessage(rig.topic, id);
                    return found[0] != null;
                });
                equal("key " + key, body(found[0]), "body by id");
                equal(result.getQueueOffset(), found[0].getQueueOffset(), "queue offset by id");
                equal(result.getMessageQueue().getQueueId(), found[0].getQueueId(), "queue by id");
            }
        }
        try {
            rig.admin.queryMessage(rig.topic, "nothing", 32, 0, Long.MAX_VALUE);
            throw new Rig.Failed("a key that no message has was found");
        } catch (org.apache.rocketmq.client.exception.MQClientException e) {
            equal(208, e.getResponseCode(), "code for an unknown key");
        }
    }

    private static void largeMessage(Rig rig) throws Exception {
        rig.createTopic();
        byte[] body = new byte[4 * 1024 * 1024 - 4096];
        new Random(7).nextBytes(body);
        DefaultMQProducer producer = rig.newProducer();
        producer.setMaxMessageSize(8 * 1024 * 1024);
        producer.setCompressMsgBodyOverHowmuch(Integer.MAX_VALUE);
        producer.start();
        rig.onClose(producer::shutdown);
        ok(producer.send(new Message(rig.topic, body)));
        Inbox inbox = new Inbox();
        rig.start(rig.newPushConsumer(), "*", inbox);
        until("the large message", () -> inbox.size() == 1);
        check(java.util.Arrays.equals(body, inbox.all().get(0).getBody()), "the large body changed on its way");
        try {
            producer.send(new Message(rig.topic, new byte[4 * 1024 * 1024 + 1]));
            throw new Rig.Failed("a body above 4 MiB was taken");
        } catch (MQBrokerException e) {
            equal(13, e.getResponseCode(), "code for a body above 4 MiB");
        }
        ok(producer.send(message(rig.topic, "after the refusal")));
    }

    private static void offsetsOverRestart(Rig rig) throws Exception {
        List<MessageQueue> queues = rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        Inbox before = new Inbox();
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        // What the listener has seen is consumed only when it has returned: a shutdown that does not wait commits less.
        consumer.setAwaitTerminationMillisWhenShutdown(10_000);
        rig.start(consumer, "*", before);
        sendAll(producer, rig.topic, numbered("before ", 40));
        before.exactly(numbered("before ", 40));
        consumer.shutdown();
        DefaultMQPullConsumer reader = new DefaultMQPullConsumer(rig.group);
        rig.connect(reader);
        reader.start();
        until("the stored offsets", () -> {
            long sum = 0;
            for (MessageQueue queue : queues) {
                sum += Math.max(0, reader.fetchConsumeOffset(queue, true));
            }
            return sum == 40;
        });
        // It counts as a member of the group, so it has to leave.
        reader.shutdown();
        sendAll(producer, rig.topic, numbered("after ", 20));
        Inbox after = new Inbox();
        rig.start(rig.newPushConsumer(), "*", after);
        after.exactly(numbered("after ", 20));
    }

    private static void offsetSearch(Rig rig) throws Exception {
        List<MessageQueue> queues = rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        MessageQueue queue = queues.get(0);
        equal(0L, producer.maxOffset(queue), "maximum of an empty queue");
        equal(0L, producer.minOffset(queue), "minimum of an empty queue");
        long began = System.currentTimeMillis();
        for (int i = 0; i < 10; i++) {
            ok(producer.send(message(rig.topic, "search " + i), queue));
        }
        // The original answers before it has dispatched the messages to their queue.
        until("a maximum of 10", () -> producer.maxOffset(queue) == 10);
        equal(0L, producer.minOffset(queue), "minimum");
        equal(0L, producer.searchOffset(queue, began - 60_000), "offset of a time before the first");
        long earliest = producer.earliestMsgStoreTime(queue);
        check(Math.abs(earliest - began) < 60_000, "earliest store time " + earliest + ", now " + began);
    }

    private static void fastPort(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.newProducer();
        producer.setVipChannelEnabled(true);
        producer.start();
        rig.onClose(producer::shutdown);
        sendAll(producer, rig.topic, numbered("fast ", 10));
        until("10 stored messages", () -> rig.stored(rig.topic) == 10);
    }

    private static void trace(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.connect(new DefaultMQProducer(rig.group + "_P", true, rig.topic + "_trace"));
        producer.setSendMsgTimeout(Rig.REQUEST_MILLIS);
        producer.start();
        rig.onClose(producer::shutdown);
        sendAll(producer, rig.topic, numbered("traced ", 5));
        until("a stored trace", () -> rig.stored(rig.topic + "_trace") > 0);
    }

    /** What a broker must refuse, and with which code. */
    private static void refusals(Rig rig) throws Exception {
        List<MessageQueue> queues = rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        try {
            producer.send(message(rig.topic, "no such queue"), new MessageQueue(rig.topic, queues.get(0).getBrokerName(), 99));
            throw new Rig.Failed("a message for queue 99 was taken");
        } catch (MQBrokerException e) {
            check(e.getResponseCode() == 1 || e.getResponseCode() == 29, "code for an illegal queue: " + e.getResponseCode());
        }
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer(rig.group);
        rig.connect(consumer);
        consumer.start();
        rig.onClose(consumer::shutdown);
        try {
            consumer.pull(new MessageQueue(rig.topic, queues.get(0).getBrokerName(), 99), "*", 0, 1);
            throw new Rig.Failed("a pull from queue 99 was answered");
        } catch (MQBrokerException e) {
            check(e.getResponseCode() == 1 || e.getResponseCode() == 29, "code for an illegal queue: " + e.getResponseCode());
        }
        try {
            consumer.pull(new MessageQueue(rig.topic + "_absent", queues.get(0).getBrokerName(), 0), "*", 0, 1);
            throw new Rig.Failed("a pull from an absent topic was answered");
        } catch (MQBrokerException e) {
            equal(17, e.getResponseCode(), "code for an absent topic");
        }
    }

    /** A new group with CONSUME_FROM_LAST_OFFSET still reads a young topic from its start. */
    private static void latestOffset(Rig rig) throws Exception {
        rig.createTopic();
        DefaultMQProducer producer = rig.producer();
        sendAll(producer, rig.topic, numbered("young ", 16));
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
        Inbox inbox = new Inbox();
        rig.start(consumer, "*", inbox);
        inbox.exactly(numbered("young ", 16));
    }

    /** A message reaches a waiting push consumer at once, not at the next sweep of held pulls. */
    private static void pushLatency(Rig rig) throws Exception {
        int queues = rig.createTopic().size();
        Map<String, Long> arrived = new ConcurrentHashMap<>();
        DefaultMQPushConsumer consumer = rig.newPushConsumer();
        consumer.subscribe(rig.topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(message -> arrived.put(body(message), System.nanoTime()));
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        rig.start(consumer);
        until("all queues at the consumer", () -> owned(consumer, rig.topic).size() == queues);
        DefaultMQProducer producer = rig.producer();
        List<Long> latencies = new ArrayList<>();
        List<Long> allowed = new ArrayList<>();
        for (int i = 0; i < 40; i++) {
            String body = "latency " + i;
            long began = System.nanoTime();
            ok(producer.send(message(rig.topic, body)));
            allowed.add(atOnce(500, began));
            until(body, () -> arrived.containsKey(body));
            latencies.add(TimeUnit.NANOSECONDS.toMillis(arrived.get(body) - began));
        }
        latencies.sort(null);
        allowed.sort(null);
        long median = latencies.get(latencies.size() / 2);
        check(median < allowed.get(allowed.size() / 2), "median latency " + median + " ms");
    }
}
