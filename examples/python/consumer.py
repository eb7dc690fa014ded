"""Prints the messages of the topic "demo" until it is stopped."""

import os
import threading

from rocketmq import ClientConfiguration, ConsumeResult, Credentials, FilterExpression, MessageListener, PushConsumer


class Printer(MessageListener):
    def consume(self, message):
        # Listeners run on several threads, so write each line with one call.
        print(f"received {message.message_id}: {message.body.decode()}\n", end="", flush=True)
        # SUCCESS acknowledges the message. After FAILURE, the broker delivers it again.
        return ConsumeResult.SUCCESS


endpoint = os.environ.get("RAFTMQ_ENDPOINT", "127.0.0.1:8081")
configuration = ClientConfiguration(endpoint, Credentials())
consumer = PushConsumer(configuration, "readers", Printer(), {"demo": FilterExpression("*")})
consumer.startup()
try:
    threading.Event().wait()
except KeyboardInterrupt:
    consumer.shutdown()
