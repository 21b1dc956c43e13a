#!/usr/bin/env bash
# rocketmq-python-client: `subscribe_lite("order-1")` subscribes to seven lite topics of one character each.
#
# The call succeeds, and a server accepts these names, because they are valid. The client adds the real name to its own set, so the server
# learns it with the next complete set. Until then the consumer gets nothing of "order-1". `unsubscribe_lite` sends the whole name.
#
# Needs Python 3 with pip. The server here only answers and records. Seen with rocketmq-python-client 5.1.2:
#   PARTIAL_ADD o r d e r - 1
#   PARTIAL_REMOVE order-1
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --target "$work/lib" rocketmq-python-client==5.1.2
seen=$(HOME=$work PYTHONPATH=$work/lib timeout 120 python3 -u - <<'PYTHON'
import os
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from rocketmq import ClientConfiguration, Credentials, LiteSimpleConsumer
from rocketmq.grpc_protocol import definition_pb2 as types, service_pb2 as calls, service_pb2_grpc as service
from rocketmq.v5.exception import LiteSubscriptionQuotaExceededException

OK = types.Status(code=types.OK)


class Recorder(service.MessagingServiceServicer):
    def QueryRoute(self, request, _):
        broker = types.Broker(name="a", endpoints=request.endpoints)
        queue = types.MessageQueue(topic=request.topic, permission=types.READ_WRITE, broker=broker, accept_message_types=[types.LITE])
        return calls.QueryRouteResponse(status=OK, message_queues=[queue])

    def Heartbeat(self, request, _):
        return calls.HeartbeatResponse(status=OK)

    def Telemetry(self, commands, _):
        for command in commands:
            command.settings.subscription.lite_subscription_quota = 100
            command.settings.subscription.max_lite_topic_size = 64
            yield calls.TelemetryCommand(status=OK, settings=command.settings)

    def SyncLiteSubscription(self, request, _):
        if request.action in (types.PARTIAL_ADD, types.PARTIAL_REMOVE):
            print(types.LiteSubscriptionAction.Name(request.action), *request.lite_topic_set)
        return calls.SyncLiteSubscriptionResponse(status=OK)


server = grpc.server(ThreadPoolExecutor(8))
service.add_MessagingServiceServicer_to_server(Recorder(), server)
port = server.add_insecure_port("127.0.0.1:0")
server.start()
consumer = LiteSimpleConsumer("chat", ClientConfiguration(f"127.0.0.1:{port}", Credentials(), request_timeout=30), "agents", 5)
consumer.startup()
while True:
    try:
        consumer.subscribe_lite("order-1")
        break
    except LiteSubscriptionQuotaExceededException:  # the quota is 0 until the server's settings have arrived
        time.sleep(0.1)
consumer.unsubscribe_lite("order-1")
os._exit(0)
PYTHON
)
expected='PARTIAL_ADD o r d e r - 1
PARTIAL_REMOVE order-1'
printf '%s\n' "$seen"
[ "$seen" = "$expected" ] || { echo "this changed"; exit 1; }
