"""Sends three messages to the topic "demo"."""

import os

from rocketmq import ClientConfiguration, Credentials, Message, Producer

endpoint = os.environ.get("RAFTMQ_ENDPOINT", "127.0.0.1:8081")
producer = Producer(ClientConfiguration(endpoint, Credentials()), ["demo"])
producer.startup()
try:
    for number in range(1, 4):
        body = f"Hello {number} from Python"
        message = Message()
        message.topic = "demo"
        message.body = body.encode()
        receipt = producer.send(message)
        print(f"sent {receipt.message_id}: {body}")
finally:
    producer.shutdown()
