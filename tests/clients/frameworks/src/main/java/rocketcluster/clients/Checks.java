package rocketcluster.clients;

import java.io.DataInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.FutureTask;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;

/**
 * What the programs of this directory share. Their arguments are the name server, and the brokers as HOST:PORT:GRPCPORT.
 *
 * <p>Clients have their default settings, so a request may time out on a busy machine. It is then repeated, and a message may come twice.
 */
final class Checks {
    /** The body of a message whose first delivery fails. */
    static final String FAILS_ONCE = "fails once";
    static final List<String> NUMBERS = IntStream.range(0, 10).mapToObj(n -> "number " + n).toList();
    private static final Duration PATIENCE = Duration.ofMinutes(4);
    private static final Map<String, Queue<String>> RECEIVED = new ConcurrentHashMap<>();
    private static final Set<String> FAILED = ConcurrentHashMap.newKeySet();

    interface Action {
        void run() throws Exception;
    }

    final String namesrv;
    private final List<String[]> brokers;
    private final Map<String, FutureTask<Void>> scenarios = new TreeMap<>();

    Checks(String[] arguments) {
        namesrv = arguments[0];
        brokers = List.of(arguments).stream().skip(1).map(broker -> broker.split(":")).toList();
        // Clients leave threads behind that are no daemons.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
    }

    String grpcEndpoint() {
        return brokers.get(0)[0] + ":" + brokers.get(0)[2];
    }

    /** Creates topics for messages of this type on every broker, with the request that mqadmin sends. */
    void create(String type, String... topics) throws IOException {
        for (String[] broker : brokers) {
            for (String topic : topics) {
                byte[] header = """
                    {"code":17,"flag":0,"language":"OTHER","opaque":1,"version":409,"extFields":{"topic":"%s","readQueueNums":"2","writeQueueNums":"2","perm":"6",
                    "defaultTopic":"TBW102","topicFilterType":"SINGLE_TAG","order":"false","attributes":"+message.type=%s"}}""".formatted(topic, type).getBytes(StandardCharsets.UTF_8);
                try (Socket socket = new Socket(broker[0], Integer.parseInt(broker[1]))) {
                    socket.getOutputStream().write(ByteBuffer.allocate(8 + header.length).putInt(4 + header.length).putInt(header.length).put(header).array());
                    DataInputStream in = new DataInputStream(socket.getInputStream());
                    String response = new String(in.readNBytes(in.readInt()), StandardCharsets.UTF_8);
                    check(response.contains("\"code\":0"), response);
                }
            }
        }
    }

    static void check(boolean holds, Object found) {
        if (!holds) {
            throw new IllegalStateException(String.valueOf(found));
        }
    }

    /** Repeats a call until it neither throws nor returns null. */
    static <T> T repeat(Callable<T> call) throws Exception {
        long end = System.nanoTime() + PATIENCE.toNanos();
        while (true) {
            try {
                T result = call.call();
                check(result != null, "no result");
                return result;
            } catch (Exception e) {
                if (System.nanoTime() > end) {
                    throw e;
                }
                LockSupport.parkNanos(200_000_000);
            }
        }
    }

    /** Called by listeners. Returns whether the message counts as consumed. */
    static boolean receive(String topic, String body) {
        if (body.equals(FAILS_ONCE) && FAILED.add(topic)) {
            return false;
        }
        return received(topic).add(body);
    }

    private static Queue<String> received(String topic) {
        return RECEIVED.computeIfAbsent(topic, key -> new ConcurrentLinkedQueue<>());
    }

    /** Waits for these bodies, and returns all that have come, in the order of their first deliveries. */
    static List<String> await(String topic, List<String> bodies) throws Exception {
        return repeat(() -> {
            List<String> found = received(topic).stream().distinct().toList();
            check(found.containsAll(bodies), "still waiting for " + bodies + ", have " + found);
            return found;
        });
    }

    /** Sends a message with this delay, and checks that it does not come early. Due times may be rounded down to a second. */
    static void delayed(String topic, String body, Duration delay, Callable<?> send) throws Exception {
        long began = System.nanoTime();
        repeat(send);
        await(topic, List.of(body));
        Duration took = Duration.ofNanos(System.nanoTime() - began);
        check(took.compareTo(delay.minusSeconds(1)) >= 0, "came after " + took);
    }

    /** Starts a scenario; all run at the same time. */
    void scenario(String name, Action action) {
        FutureTask<Void> task = new FutureTask<>(() -> {
            action.run();
            return null;
        });
        scenarios.put(name, task);
        new Thread(task, name).start();
    }

    /** Prints the results, and ends the process. */
    void finish() {
        int passed = 0;
        for (var scenario : scenarios.entrySet()) {
            try {
                scenario.getValue().get();
                System.out.println("PASS " + scenario.getKey());
                passed++;
            } catch (Exception e) {
                e.printStackTrace();
                System.out.println("FAIL " + scenario.getKey() + " " + e);
            }
        }
        System.out.println(passed + " passed, " + (scenarios.size() - passed) + " failed");
        System.out.flush();
        Runtime.getRuntime().halt(passed == scenarios.size() ? 0 : 1);
    }
}
