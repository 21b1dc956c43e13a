#!/usr/bin/env bash
# Apache RocketMQ's broker: after an orderly stop, the file `timerwheel` can lack timer messages that `config/timercheck` counts as enqueued.
#
# The wheel reaches its file only in the periodic flush. A stop writes the timer log and the checkpoint, but not the wheel. The broker itself
# repairs that at its next start, from the timer log; a tool that reads the wheel of a stopped store misses messages. A long
# `timerFlushIntervalMs` makes certain what a busy machine does now and then.
#
# Needs Linux, Maven and JDK 17. Seen with rocketmq-store 5.3.3, after three timer messages and a shutdown:
#   checkpoint: 3, timer log: 3, wheel: 0
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat > pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-store</artifactId><version>5.3.3</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B dependency:copy-dependencies -DoutputDirectory=lib >&2
cat > Finding.java <<'JAVA'
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.nio.file.*;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.rocketmq.common.BrokerConfig;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.config.MessageStoreConfig;
import org.apache.rocketmq.store.stats.BrokerStatsManager;
import org.apache.rocketmq.store.timer.*;

public class Finding {
    static ByteBuffer read(String name) throws Exception {
        return ByteBuffer.wrap(Files.readAllBytes(Path.of("store", name)));
    }

    public static void main(String[] args) throws Exception {
        var config = new MessageStoreConfig();
        config.setStorePathRootDir(Path.of("store").toAbsolutePath().toString());
        config.setMappedFileSizeCommitLog(1 << 20);
        config.setTimerFlushIntervalMs(600_000);
        config.setHaListenPort(0);
        var store = new DefaultMessageStore(config, new BrokerStatsManager("c", false), (a, b, c, d, e, f, g) -> { }, new BrokerConfig(), new ConcurrentHashMap<>());
        store.load();
        store.start();
        var timers = new TimerMessageStore(store, config, new TimerCheckpoint("store/config/timercheck"), new TimerMetrics("store/config/timermetrics"), null);
        store.setTimerMessageStore(timers);
        timers.load();
        timers.start(true);
        Thread.sleep(10_000); // for the first flush
        for (int n = 0; n < 3; n++) {
            var message = new MessageExtBrokerInner();
            message.setTopic(TimerMessageStore.TIMER_TOPIC);
            message.setBody(new byte[1]);
            message.setBornHost(new InetSocketAddress("127.0.0.1", 1));
            message.setStoreHost(message.getBornHost());
            MessageAccessor.putProperty(message, "TIMER_OUT_MS", "" + (System.currentTimeMillis() / 1000 + 3600) * 1000);
            MessageAccessor.putProperty(message, "REAL_TOPIC", "orders");
            MessageAccessor.putProperty(message, "REAL_QID", "0");
            message.setPropertiesString(MessageDecoder.messageProperties2String(message.getProperties()));
            store.putMessage(message);
        }
        while (timers.getCommitQueueOffset() < 3) Thread.sleep(100);
        timers.shutdown();
        store.shutdown();
        ByteBuffer log = read("timerlog/" + "0".repeat(20)), wheel = read("timerwheel");
        int inLog = 0, inWheel = 0;
        while (log.getInt(52 * inLog) == 52) inLog++;
        for (int slot = 0; slot < wheel.limit(); slot += 32) inWheel += wheel.getInt(slot + 24);
        System.out.printf("checkpoint: %d, timer log: %d, wheel: %d%n", read("config/timercheck").getLong(16), inLog, inWheel);
        System.exit(0);
    }
}
JAVA
# The store opens its replication port on all addresses, so it gets a network of its own.
seen=$(timeout 120 unshare --map-root-user --net sh -c 'ip link set lo up && exec "$@"' - java --add-opens=java.base/{java.nio,jdk.internal.ref,sun.nio.ch}=ALL-UNNAMED -Duser.home="$work" -cp 'lib/*' Finding.java | grep '^checkpoint')
printf '%s\n' "$seen"
[ "$seen" = 'checkpoint: 3, timer log: 3, wheel: 0' ] || { echo "this changed"; exit 1; }
