"""Tests a queue with Qpid Proton: AMQP types that JMS lacks, repeated message IDs, a selector and a release."""

import os
import uuid

from proton import Message, symbol, timestamp, ulong
from proton.reactor import Selector
from proton.utils import BlockingConnection

COUNT = 300
BODIES = ["größe", b"\0\1\xff", {"nested": [1, 2.5, None]}, [symbol("a"), True], 7, None]
PROPERTIES = {"unsigned": ulong(2**63), "time": timestamp(1000), "uuid": uuid.uuid4(), "text": "a"}
# The broker must not deduplicate the messages of this client by their ID.
MESSAGE_ID = uuid.uuid4()


def message(number):
    properties = PROPERTIES | {"number": number}
    return Message(BODIES[number % len(BODIES)], id=MESSAGE_ID, durable=True, properties=properties)


def expect(receiver, number):
    received = receiver.receive()
    for field in ["properties", "body", "id", "delivery_count"]:
        assert getattr(received, field) == getattr(message(number), field), f"{field} of message {number}: {received}"
    for name, value in PROPERTIES.items():
        assert type(received.properties[name]) is type(value), f"the type of {name} has changed: {received}"


def main():
    queue = f"python-{uuid.uuid4()}"
    connection = BlockingConnection(os.environ["AMQP_ADDRESSES"].split(",")[0], timeout=30)
    sender = connection.create_sender(queue)
    for number in range(COUNT):
        sender.send(message(number))

    last = connection.create_receiver(queue, name="last", options=Selector(f"number = {COUNT - 1}"))
    expect(last, COUNT - 1)
    last.release(delivered=False)
    expect(last, COUNT - 1)
    last.accept()
    last.close()

    rest = connection.create_receiver(queue, name="rest", credit=50)
    for number in range(COUNT - 1):
        expect(rest, number)
        rest.accept()
    sender.send(message(COUNT))
    expect(rest, COUNT)
    connection.close()
    print("PASS python-qpid-proton")


main()
