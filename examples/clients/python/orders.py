"""Sends three orders and consumes them. The argument is the gRPC endpoint."""

import sys
import time

from rocketmq import (
    ClientConfiguration,
    Credentials,
    FilterExpression,
    Message,
    Producer,
    SimpleConsumer,
)

TOPIC = "orders"
COUNT = 3


def send(config):
    producer = Producer(config, (TOPIC,))
    producer.startup()
    try:
        for n in range(1, COUNT + 1):
            message = Message()
            message.topic = TOPIC
            message.body = f"order {n}".encode()
            producer.send(message)
            print("sent", message.body.decode())
    finally:
        producer.shutdown()


def consume(config):
    consumer = SimpleConsumer(config, "billing", {TOPIC: FilterExpression()}, await_duration=5)
    consumer.startup()
    try:
        received, deadline = 0, time.monotonic() + 60
        while received < COUNT:
            if time.monotonic() > deadline:
                raise TimeoutError("not all orders have arrived")
            # A message that is not acknowledged within 30 s is redelivered.
            for message in consumer.receive(max_message_num=16, invisible_duration=30) or []:
                print("received", message.body.decode())
                consumer.ack(message)
                received += 1
    finally:
        consumer.shutdown()


if __name__ == "__main__":
    config = ClientConfiguration(sys.argv[1], Credentials())
    send(config)
    consume(config)
