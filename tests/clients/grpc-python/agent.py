"""Does what ../grpc-order/main.py commands."""

import functools
import os
import sys

from rocketmq import ClientConfiguration, ConsumeResult, Credentials, LitePushConsumer, Message, MessageListener, Producer

ENDPOINT, TOPIC, GROUP = sys.argv[1:]
CONFIGURATION = ClientConfiguration(ENDPOINT, Credentials(), request_timeout=30)  # the default of 3 s is too short for a busy machine


def say(text):
    os.write(1, f"> {text}\n".encode())  # in one piece, because several threads write


class Listener(MessageListener):
    def consume(self, message):
        say(f"got {message.lite_topic} {message.body.decode()}")
        return ConsumeResult.SUCCESS


@functools.cache
def client(is_consumer):
    new = LitePushConsumer(CONFIGURATION, GROUP, TOPIC, Listener()) if is_consumer else Producer(CONFIGURATION, (TOPIC,))
    new.startup()
    return new


def do(command, name, body=None):
    if command == "subscribe":
        return client(True).subscribe_lite(name)
    message = Message()
    message.topic, message.body = TOPIC, body.encode()
    setattr(message, "message_group" if command == "fifo" else "lite_topic", name)
    return client(False).send(message)


for line in sys.stdin:
    try:
        do(*line.split())
        say("ok")
    except Exception as error:
        say(f"failed {str(error)!r}")
os._exit(0)  # threads of the client still run
