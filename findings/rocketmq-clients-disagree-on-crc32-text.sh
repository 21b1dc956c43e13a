#!/usr/bin/env bash
# RocketMQ's gRPC clients: no CRC32 `body_digest` satisfies them all, although the interface defines that type.
#
# A consumer compares the digest of a message, as text, with one that it computes. The clients format the same number in three ways.
# With the form of Java, Python's client takes one body in sixteen for corrupted, and Node's nearly all.
#
# Needs Python 3 with pip, npm, and Maven with a JDK. For the body "c", whose CRC-32 is 0x06B9DF6F:
#   rocketmq-client-java 5.2.2:    6B9DF6F
#   rocketmq-python-client 5.1.2:  06B9DF6F
#   rocketmq-client-nodejs 1.0.8:  112844655
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --target lib rocketmq-python-client==5.1.2
npm install --silent --no-audit --no-fund --prefix . rocketmq-client-nodejs@1.0.8
mvn -q -B dependency:copy -Dartifact=org.apache.rocketmq:rocketmq-client-java:5.2.2 -DoutputDirectory=jars >maven.log 2>&1 || { cat maven.log; exit 1; }
cat >Checksum.java <<'JAVA'
class Checksum {
    public static void main(String[] args) {
        System.out.println(org.apache.rocketmq.client.java.misc.Utilities.crc32CheckSum(new byte[] {'c'}));
    }
}
JAVA
seen=$(
  java -Duser.home="$work" -cp 'jars/*' Checksum.java
  HOME=$work PYTHONPATH=lib python3 -c 'from rocketmq.v5.util import Misc; print(Misc.crc32_checksum(b"c"))'
  node -e 'console.log(require("./node_modules/rocketmq-client-nodejs/dist/util").crc32CheckSum(Buffer.from("c")))'
)
printf '%s\n' "$seen"
[ "$seen" = $'6B9DF6F\n06B9DF6F\n112844655' ] || { echo "this changed"; exit 1; }
