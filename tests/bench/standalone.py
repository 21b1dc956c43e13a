#!/usr/bin/env python3
"""Compares `rocketctl standalone` with Apache's name server and broker with proxy: the time from the start to the first message, and memory.

    standalone.py PATH/TO/rocketctl [RUNS]

Needs Linux, JDK 25 and Maven. Each run starts both sides in turn on empty directories. The first message is one that a remoting client has
routed, sent and pulled, once the gRPC port listens. Memory is the proportional set size of all processes right after it. Apache's two
processes start together, without its dashboard, and with heaps that grow on demand; its own scripts would reserve 12 GiB.
"""

import contextlib
import json
import os
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

VERSION = "5.5.0"
NAMESRV, BROKER, GRPC, CONSOLE, PROXY = 15876, 15911, 15081, 15090, 15080
TIMEOUT_SECONDS = 120
TIME_BAR, MEMORY_BAR = 50, 20
BROKER_CONF = f"brokerName=broker-a\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={BROKER}\nhaListenPort={BROKER + 1}\n"


def apache_jars():
    cache = Path(os.environ.get("ROCKETCLUSTER_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rocketcluster")
    jars = cache / f"original-proxy-{VERSION}"
    if not (jars / "done").exists():
        subprocess.run(["mvn", "-q", "-B", "-f", Path(__file__).with_name("java") / "proxy.xml", "dependency:copy-dependencies",
                        f"-Drocketmq.version={VERSION}", f"-DoutputDirectory={jars}/lib"], check=True)
        (jars / "done").touch()
    return jars / "lib"


def apache(home, jars):
    (home / "conf").mkdir()
    for name in ("namesrv", "broker", "proxy"):
        (home / f"conf/rmq.{name}.logback.xml").write_text('<configuration><root level="ERROR"/></configuration>')
    (home / "namesrv.conf").write_text(f"listenPort={NAMESRV}\nbindAddress=127.0.0.1\n")
    (home / "broker.conf").write_text(BROKER_CONF)
    (home / "proxy.json").write_text(json.dumps({"rocketMQClusterName": "DefaultCluster", "grpcServerPort": GRPC, "remotingListenPort": PROXY}))
    java = ["java", "-XX:+UseG1GC", "-Xms64m", "-Xmx1g", "--add-opens=java.base/java.nio=ALL-UNNAMED", "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
            "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED", f"-Duser.home={home}", f"-Drocketmq.home.dir={home}", "-cp", f"{jars}/*"]
    return [java + ["org.apache.rocketmq.namesrv.NamesrvStartup", "-c", "namesrv.conf"],
            java + ["org.apache.rocketmq.proxy.ProxyStartup", "-pm", "local", "-pc", "proxy.json", "-bc", "broker.conf", "-n", f"127.0.0.1:{NAMESRV}"]]


def ours(home, program):
    (home / "broker.conf").write_text(f"{BROKER_CONF}grpcServerPort={GRPC}\nhttpPort={BROKER + 2}\n")
    return [[program, "standalone", "-c", "broker.conf", "--namesrv-port", str(NAMESRV), "--console-port", str(CONSOLE)]]


def request(port, code, body=b"", **fields):
    """Returns the body of a successful response."""
    header = json.dumps({"code": code, "language": "JAVA", "version": 453, "opaque": 1, "flag": 0, "extFields": {k: str(v) for k, v in fields.items()}}).encode()
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) as connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">ii", 4 + len(header) + len(body), len(header)) + header + body)
        length, header_length = struct.unpack(">ii", stream.read(8))
        frame = stream.read(length - 4)
    response = json.loads(frame[:header_length])
    if response["code"]:
        raise OSError(f"request {code}: {response}")
    return frame[header_length:]


STEPS = [
    lambda: socket.create_connection(("127.0.0.1", GRPC)).close(),
    lambda: request(NAMESRV, 105, topic="TBW102"),
    lambda: request(BROKER, 310, b"first", a="test", b="orders", c="TBW102", d=4, e=0, f=0, g=0, h=0, i=""),
    lambda: request(BROKER, 11, consumerGroup="test", topic="orders", queueId=0, queueOffset=0, maxMsgNums=1, sysFlag=4, commitOffset=0,
                    suspendTimeoutMillis=0, subscription="*", subVersion=0, expressionType="TAG").index(b"first"),
]


def memory_mib(processes, field):
    lines = [line for process in processes for line in Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()]
    return sum(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024


def measure(commands, argument):
    """Returns seconds, MiB, and MiB that no file backs."""
    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        log = cleanup.enter_context(open(home / "log", "w"))
        lines, processes, began = commands(home, argument), [], time.monotonic()
        for line in lines:
            processes.append(cleanup.enter_context(subprocess.Popen(line, cwd=home, stdout=log, stderr=log)))
            cleanup.callback(processes[-1].kill)
        for step in STEPS:
            while True:
                try:
                    step()
                    break
                except (OSError, struct.error) as error:
                    waited = time.monotonic() - began
                    if waited > TIMEOUT_SECONDS or any(process.poll() is not None for process in processes):
                        sys.exit(f"{error}\n{(home / 'log').read_text()}")
                    time.sleep(max(0.001, waited / 200))
        return time.monotonic() - began, memory_mib(processes, "Pss:"), memory_mib(processes, "Pss_Anon:")


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    program, runs, jars = Path(sys.argv[1]).resolve(), int(sys.argv[2]) if sys.argv[2:] else 3, apache_jars()
    pairs = [(measure(apache, jars), measure(ours, program)) for _ in range(runs)]
    print(f"| | Apache {VERSION} | Ours | Ratio | Bar |\n|---|---|---|---|---|")
    rows = [("start to first message, s", 3, TIME_BAR), ("memory, MiB", 1, MEMORY_BAR), ("without pages of files, such as the program, MiB", 1, MEMORY_BAR)]
    for index, (name, digits, bar) in enumerate(rows):
        medians = " | ".join(f"{statistics.median(pair[side][index] for pair in pairs):.{digits}f}" for side in (0, 1))
        ratios = sorted(theirs[index] / own[index] for theirs, own in pairs)
        ratio = statistics.median(ratios)
        print(f"| {name} | {medians} | 1/{ratio:.0f} ({ratios[0]:.0f}–{ratios[-1]:.0f}) | 1/{bar}: {'met' if ratio >= bar else 'missed'} |")


if __name__ == "__main__":
    main()
