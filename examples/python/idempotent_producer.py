"""Sends three events to the topic "payments", which deduplicates by the property "eventId"."""

import os

from rocketmq import ClientConfiguration, Credentials, Message, Producer

endpoint = os.environ.get("RAFTMQ_ENDPOINT", "127.0.0.1:8081")
producer = Producer(ClientConfiguration(endpoint, Credentials()), ["payments"])
producer.startup()
try:
    for order in range(1, 4):
        # The value derives from the event, so it is the same after a restart.
        event_id = f"order-{order}-paid"
        message = Message()
        message.topic = "payments"
        message.body = f"Order {order} is paid".encode()
        message.add_property("eventId", event_id)
        receipt = producer.send(message)
        print(f"sent {event_id}, stored at offset {receipt.offset}")
finally:
    producer.shutdown()
