"""Consumers that report the messages they receive."""

import threading

from rocketmq import (
    ConsumeResult,
    FilterExpression,
    LitePushConsumer,
    LiteSimpleConsumer,
    MessageListener,
    PushConsumer,
    SimpleConsumer,
)
from rocketmq.grpc_protocol import FilterType

from output import BODY, describe, write
from producer import configuration

# Brokers may reject shorter long polling times.
LONG_POLL_SECONDS = 5


def start(command):
    kind, group, topic = command["kind"], command["group"], command["topic"]
    expression = FilterExpression(command.get("tags", "*"))
    if "condition" in command:
        expression = FilterExpression(command["condition"], FilterType.SQL)
    subscription = {topic: expression}
    config, tls = configuration(command), command.get("tls", False)
    if kind == "push":
        client = PushConsumer(config, group, Listener(command), subscription, tls_enable=tls)
    elif kind == "lite_push":
        client = LitePushConsumer(config, group, topic, Listener(command), tls_enable=tls)
    elif kind == "simple":
        client = SimpleConsumer(config, group, subscription, LONG_POLL_SECONDS, tls_enable=tls)
    else:
        client = LiteSimpleConsumer(topic, config, group, LONG_POLL_SECONDS, tls_enable=tls)
    consumer = Consumer(client)
    consumer.client.startup()
    return consumer


class Listener(MessageListener):
    def __init__(self, command):
        self._id = command["id"]
        self._is_stuck = command.get("stuck")
        # The number of deliveries that should still fail, keyed by message body.
        self._failures = command.get("failures", {})

    def consume(self, message):
        write({"id": self._id, **describe(message)})
        if self._is_stuck:
            threading.Event().wait()
        body = message.body.decode(BODY)
        left = self._failures.get(body, 0)
        self._failures[body] = left - 1
        return ConsumeResult.FAILURE if left > 0 else ConsumeResult.SUCCESS


class Consumer:
    """Wraps a consumer. Each public method implements the command of the same name."""

    def __init__(self, client):
        self.client = client
        # The received messages, keyed by receipt handle.
        self._received = {}

    def receive(self, command):
        messages = self.client.receive(command["count"], command["invisible_ms"] // 1000)
        return {"messages": [{"handle": self._keep(it), **describe(it)} for it in messages]}

    def ack(self, command):
        self.client.ack(self._message(command))

    def change_invisible(self, command):
        message = self._message(command)
        self.client.change_invisible_duration(message, command["invisible_ms"] // 1000)
        return {"handle": self._keep(message)}

    def _keep(self, message):
        self._received[message.receipt_handle] = message
        return message.receipt_handle

    def _message(self, command):
        # Restore the requested handle, because changing the invisible time overwrites it.
        message = self._received[command["handle"]]
        message.receipt_handle = command["handle"]
        return message

    def subscribe(self, command):
        self.client.subscribe_lite(command["lite_topic"])
        # Works around a client bug: the request that adds a subscription lists each character of the name as a lite
        # topic. The full subscription sync, which the client also sends every 30 s, is correct.
        self.client.subscribe_lite_all()

    def unsubscribe(self, command):
        self.client.unsubscribe_lite(command["lite_topic"])
