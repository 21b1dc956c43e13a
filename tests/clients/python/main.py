"""The C++ client, as the PyPI package `rocketmq` carries it, against a running cluster.

    main.py --namesrv HOST:PORT [--only sync,orderly]

Prints PASS or FAIL a scenario, and closes with "N passed, N failed".
"""

import argparse
import os
import queue
import subprocess
import sys
import time
import traceback

from rocketmq.client import Message, Producer, PullConsumer, PushConsumer, RecvMessage, SendStatus
from rocketmq.exceptions import RocketMQException, ffi_check
from rocketmq.ffi import _CConsumeStatus, dll

# A wait for a message fails when no message at all has arrived for this long.
PATIENCE_S = 90
# The queues of a topic that a send creates: four on each of the two brokers.
QUEUES = 8
DEFAULT_TIMEOUTS = "DEFAULT_TIMEOUTS" in os.environ


class Cluster:
    def __init__(self, namesrv):
        self.namesrv = namesrv
        self.suffix = str(os.getpid())

    def topic(self, name):
        return "Python_%s_%s" % (name, self.suffix)

    def producer(self, name):
        producer = Producer("P_%s_%s" % (name, self.suffix), timeout=None if DEFAULT_TIMEOUTS else 30_000)
        producer.set_namesrv_addr(self.namesrv)
        producer.start()
        self.connect(producer)
        return producer

    def connect(self, producer):
        """Opens the connections to all brokers, with messages that no scenario reads.

        While the thread of the first heartbeat opens a connection, the library fails sends to any broker at once.
        """
        end = time.monotonic() + PATIENCE_S
        for number in range(QUEUES):
            while True:
                try:
                    producer.send_orderly(message(self.topic("connect"), "connect"), number, retry_times=0)
                    break
                except RocketMQException:
                    if time.monotonic() > end:
                        raise
                    time.sleep(0.02)

    def consumer(self, name, topic, expression="*", orderly=False, decide=lambda message: True):
        return Consumer(self, name, topic, expression, orderly, decide)


class Consumer:
    """A push consumer whose messages come out of a queue."""

    def __init__(self, cluster, name, topic, expression, orderly, decide):
        self.received = queue.Queue()
        self.consumer = PushConsumer("G_%s_%s" % (name, cluster.suffix), orderly=orderly)
        self.consumer.set_namesrv_addr(cluster.namesrv)
        self.consumer.set_instance_name("%s-%s" % (name, cluster.suffix))

        # The package's own `subscribe` cannot ask for a message again.
        def on_message(_consumer, handle):
            message = RecvMessage(handle)
            taken = decide(message)
            self.received.put((message.body.decode(), message.reconsume_times))
            return (_CConsumeStatus.CONSUME_SUCCESS if taken else _CConsumeStatus.RECONSUME_LATER).value

        ffi_check(dll.Subscribe(self.consumer._handle, topic.encode(), expression.encode()))
        self.consumer._register_callback(on_message)
        self.consumer.start()

    def take(self, count):
        taken = []
        while len(taken) < count:
            try:
                taken.append(self.received.get(timeout=PATIENCE_S))
            except queue.Empty:
                raise AssertionError("only %d of %d messages came: %r" % (len(taken), count, taken)) from None
        return taken

    def bodies(self, count):
        return [body for body, _ in self.take(count)]


def message(topic, body, tags=None, keys=None):
    made = Message(topic)
    made.set_body(body)
    if tags:
        made.set_tags(tags)
    if keys:
        made.set_keys(keys)
    return made


def equal(seen, wanted):
    assert seen == wanted, "%r, not %r" % (seen, wanted)


def send(producer, topic, bodies, **more):
    for body in bodies:
        equal(producer.send_sync(message(topic, body, **more)).status, SendStatus.OK)


def scenario_sync(cluster):
    """A push consumer gets what was sent, and only once."""
    topic, producer = cluster.topic("sync"), cluster.producer("sync")
    bodies = ["sync %d" % n for n in range(50)]
    send(producer, topic, bodies, keys="k")
    equal(sorted(cluster.consumer("sync", topic).bodies(50)), sorted(bodies))


def scenario_async_and_oneway(cluster):
    topic, producer = cluster.topic("async"), cluster.producer("async")
    send(producer, topic, ["first"])
    answered = queue.Queue()
    for n in range(10):
        producer.send_async(message(topic, "async %d" % n), lambda result: answered.put(result.status), answered.put)
    equal([answered.get(timeout=PATIENCE_S) for _ in range(10)], [SendStatus.OK] * 10)
    for n in range(10):
        producer.send_oneway(message(topic, "oneway %d" % n))
    wanted = ["first"] + ["%s %d" % (kind, n) for kind in ("async", "oneway") for n in range(10)]
    equal(sorted(cluster.consumer("async", topic).bodies(21)), sorted(wanted))


def scenario_orderly(cluster):
    """Messages of one queue come in order to a consumer that locks its queues."""
    topic, producer = cluster.topic("orderly"), cluster.producer("orderly")
    bodies = ["orderly %02d" % n for n in range(30)]
    for body in bodies:
        equal(producer.send_orderly(message(topic, body), 1).status, SendStatus.OK)
    equal(cluster.consumer("orderly", topic, orderly=True).bodies(30), bodies)


def scenario_compressed(cluster):
    topic, producer = cluster.topic("large"), cluster.producer("large")
    large = "large " * 10_000
    send(producer, topic, [large])
    equal(cluster.consumer("large", topic).bodies(1), [large])


def scenario_batch(cluster):
    """The original hands out a batch of this client as one message, which begins with a zero."""
    topic, producer = cluster.topic("batch"), cluster.producer("batch")
    bodies = ["batch %d" % n for n in range(5)]
    equal(producer.send_batch([message(topic, body) for body in bodies]).status, SendStatus.OK)
    wanted = [""] if os.environ.get("SERVERS") == "java" else bodies
    equal(sorted(cluster.consumer("batch", topic).bodies(len(wanted))), wanted)


def scenario_tags(cluster):
    topic, producer = cluster.topic("tags"), cluster.producer("tags")
    for tag in ("A", "B", "C"):
        send(producer, topic, ["%s %d" % (tag, n) for n in range(5)], tags=tag)
    wanted = ["%s %d" % (tag, n) for tag in "AC" for n in range(5)]
    equal(sorted(cluster.consumer("tags", topic, expression="A || C").bodies(10)), wanted)


def scenario_retry(cluster):
    """What a consumer refuses comes again."""
    topic, producer = cluster.topic("retry"), cluster.producer("retry")
    send(producer, topic, ["again"])
    consumer = cluster.consumer("retry", topic, decide=lambda seen: seen.reconsume_times > 0)
    equal(consumer.take(2), [("again", 0), ("again", 1)])


def scenario_pull(cluster):
    """All in one queue: the package takes queues of the same number on several brokers for one."""
    topic, producer = cluster.topic("pull"), cluster.producer("pull")
    bodies = ["pull %d" % n for n in range(20)]
    for body in bodies:
        equal(producer.send_orderly(message(topic, body), 1).status, SendStatus.OK)
    consumer = PullConsumer("G_pull_%s" % cluster.suffix)
    consumer.set_namesrv_addr(cluster.namesrv)
    consumer.start()
    equal(sorted(seen.body.decode() for seen in consumer.pull(topic)), sorted(bodies))
    consumer.shutdown()


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("--namesrv", required=True)
    arguments.add_argument("--only", default="sync" if DEFAULT_TIMEOUTS else "")
    arguments.add_argument("--run", help="one scenario, in this process")
    arguments = arguments.parse_args()
    prefix = "scenario_"
    scenarios = {name[len(prefix) :]: run for name, run in globals().items() if name.startswith(prefix)}
    if arguments.run:
        try:
            scenarios[arguments.run](Cluster(arguments.namesrv))
            print("PASS %s" % arguments.run, flush=True)
        except Exception as error:
            traceback.print_exc()
            print("FAIL %s: %s" % (arguments.run, error), flush=True)
        # The library's threads would keep the process running.
        os._exit(0)

    # Each scenario has its own process, because the library does not support many clients in one.
    names = [name for name in arguments.only.split(",") if name] or list(scenarios)
    command = [sys.executable, __file__, "--namesrv", arguments.namesrv, "--run"]
    running = [subprocess.Popen(command + [name], stdout=subprocess.PIPE, text=True) for name in names]
    passed = 0
    for name, process in zip(names, running):
        said = process.communicate()[0].strip() or "FAIL %s: ended with %d" % (name, process.returncode)
        print(said)
        passed += said.startswith("PASS")
    print("%d passed, %d failed" % (passed, len(names) - passed))
    sys.exit(passed < len(names))


main()
