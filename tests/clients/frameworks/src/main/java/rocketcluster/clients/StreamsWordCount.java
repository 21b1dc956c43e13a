package rocketcluster.clients;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.streams.core.RocketMQStream;
import org.apache.rocketmq.streams.core.common.Constant;
import org.apache.rocketmq.streams.core.rstream.StreamBuilder;
import org.apache.rocketmq.streams.core.util.Pair;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/**
 * The word count of rocketmq-streams, which makes static topics for its shuffle and its state. The caller kills and restarts the brokers
 * when the line "half" is printed, and then creates the file of the property rocketcluster.killed.
 *
 * <p>On a busy machine a job may have to be started again: it waits one second for a response while it creates its topics, and 50 ms for
 * its saved state.
 */
public final class StreamsWordCount {
    private static final int STARTS = 10;
    private static final Duration START_LIMIT = Duration.ofMinutes(2);
    private static final int STATE_QUEUES = 8;

    private static String namesrv;
    private static final DefaultMQProducer PRODUCER = new DefaultMQProducer("writers");
    private static final DefaultMQAdminExt ADMIN = new DefaultMQAdminExt();

    /** The queue to which the word is sent. The job has the name of its topic. */
    private final MessageQueue source;
    private final Process process;
    private final List<Integer> counts = new CopyOnWriteArrayList<>();

    /** The process of a job. It ends with the test. */
    public static final class Job {
        public static void main(String[] arguments) throws IOException {
            Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
                error.printStackTrace();
                Runtime.getRuntime().halt(1);
            });
            StreamBuilder plan = new StreamBuilder(arguments[1]);
            plan.source(arguments[1], body -> new Pair<Void, String>(null, new String(body))).keyBy(word -> word).count().toRStream()
                .foreach(count -> System.out.println("\ncount " + count));
            Properties settings = new Properties();
            settings.put("rocketmq.namesrv.addr", arguments[0]);
            new Thread(new RocketMQStream(plan.build(), settings)::start).start();
            System.in.read();
            Runtime.getRuntime().halt(0);
        }
    }

    /** Starts a job with an empty local store. */
    private StreamsWordCount(MessageQueue source) throws IOException {
        this.source = source;
        Path home = Files.createTempDirectory("job");
        process = new ProcessBuilder("java", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Duser.home=" + home, "-Djava.io.tmpdir=" + home,
            "-cp", System.getProperty("java.class.path"), Job.class.getName(), namesrv, source.getTopic()).redirectError(ProcessBuilder.Redirect.INHERIT).start();
        new Thread(() -> process.inputReader().lines().filter(line -> line.matches("count \\d+")).forEach(line -> counts.add(Integer.valueOf(line.substring(6))))).start();
    }

    public static void main(String[] arguments) throws Exception {
        Checks checks = new Checks(arguments);
        namesrv = checks.namesrv;
        PRODUCER.setNamesrvAddr(namesrv);
        PRODUCER.start();
        ADMIN.setNamesrvAddr(namesrv);
        ADMIN.start();
        CompletableFuture<StreamsWordCount> counting = new CompletableFuture<>();
        checks.scenario("word-count", () -> {
            try {
                counting.complete(firstJob(checks));
            } finally {
                counting.cancel(false);
            }
        });
        checks.scenario("restart-of-brokers-and-job", () -> {
            StreamsWordCount job = counting.get();
            job.kill();
            System.out.println("half");
            Checks.repeat(() -> Files.exists(Path.of(System.getProperty("rocketcluster.killed"))) ? true : null);
            for (int n = 0; n < STARTS; n++) {
                StreamsWordCount next = new StreamsWordCount(job.source);
                boolean hasCounted = next.feedUntil(() -> !next.counts.isEmpty());
                next.kill();
                if (hasCounted && next.counts.get(0) > 1) {
                    return;
                }
            }
            throw new IllegalStateException("no job has found the saved count");
        });
        checks.finish();
    }

    /** A job that has counted 1, 2, 3 and so on, and has saved its state. */
    private static StreamsWordCount firstJob(Checks checks) throws Exception {
        String broker = Checks.repeat(() -> ADMIN.examineBrokerClusterInfo().getBrokerAddrTable().keySet().iterator().next());
        var sources = IntStream.iterate(0, n -> n + 1).mapToObj(n -> new MessageQueue("words" + n, broker, 0));
        for (MessageQueue source : sources.filter(StreamsWordCount::savesState).limit(STARTS).toList()) {
            checks.create("NORMAL", source.getTopic());
            StreamsWordCount job = new StreamsWordCount(source);
            if (job.feedUntil(() -> job.counts.size() >= 3 && job.hasSavedState())) {
                List<Integer> seen = List.copyOf(job.counts);
                Checks.check(seen.equals(IntStream.rangeClosed(1, seen.size()).boxed().toList()), seen);
                return job;
            }
            job.kill();
        }
        throw new IllegalStateException("no job has counted and saved its state");
    }

    private static String stateTopic(MessageQueue source) {
        return source.getTopic() + "-ROCKETMQ-COUNT-00003" + Constant.SHUFFLE_TOPIC_SUFFIX + Constant.STATE_TOPIC_SUFFIX;
    }

    /** Version 1.1.1 saves its queues in the order of a hash set, and stops at the first one without state, such as that of the source. */
    private static boolean savesState(MessageQueue source) {
        MessageQueue stateless = new MessageQueue(source.getTopic() + Constant.STATE_TOPIC_SUFFIX, source.getBrokerName(), source.getQueueId());
        return IntStream.range(0, STATE_QUEUES).mapToObj(id -> new MessageQueue(stateTopic(source), Constant.STATIC_TOPIC_BROKER_NAME, id))
            .allMatch(queue -> new HashSet<>(List.of(stateless, queue)).iterator().next().equals(queue));
    }

    private boolean hasSavedState() throws Exception {
        return ADMIN.examineTopicStats(stateTopic(source)).getOffsetTable().values().stream().anyMatch(queue -> queue.getMaxOffset() > 0);
    }

    /** Sends the word again and again. Returns false if the job ends or takes too long. */
    private boolean feedUntil(Callable<Boolean> condition) throws Exception {
        long end = System.nanoTime() + START_LIMIT.toNanos();
        return Checks.repeat(() -> {
            if (!process.isAlive() || System.nanoTime() > end) {
                return false;
            }
            PRODUCER.send(new Message(source.getTopic(), "word".getBytes()), source);
            return condition.call() ? true : null;
        });
    }

    private void kill() throws InterruptedException {
        process.destroyForcibly().waitFor();
    }
}
