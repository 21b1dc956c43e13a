"""Sends with the gRPC client to the container of the documentation's snippet."""

import socket

from rocketmq import ClientConfiguration, Credentials, Message, Producer

TIMEOUT_SECONDS = 120

# SNIPPET
    producer = Producer(ClientConfiguration(grpc_endpoint, Credentials(), request_timeout=TIMEOUT_SECONDS), ["orders"])
    producer.startup()
    try:
        message = Message()
        message.topic = "orders"
        message.body = b"hello"
        print("SEND_OK", producer.send(message).message_id)
    finally:
        producer.shutdown()
    socket.create_connection(name_server.rsplit(":", 1)).close()
