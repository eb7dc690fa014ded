"""Prints the waiting messages of the topic "carts" for the lane that the argument names, and exits."""

import os
import sys

from rocketmq import ClientConfiguration, Credentials, FilterExpression, SimpleConsumer

lane = sys.argv[1]
endpoint = os.environ.get("RAFTMQ_ENDPOINT", "127.0.0.1:8081")
configuration = ClientConfiguration(endpoint, Credentials())
consumer = SimpleConsumer(configuration, "checkout", {"carts": FilterExpression(lane)}, 5)
consumer.startup()
try:
    while messages := consumer.receive(32, 30):
        for message in messages:
            print(f"received {message.body.decode()} in the lane {lane}")
            consumer.ack(message)
finally:
    consumer.shutdown()
