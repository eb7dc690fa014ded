"""Tests the Python remoting client `rocketmq`, which wraps version 1.2 of the C++ client."""

import os
import sys
import time

from rocketmq.client import Message, Producer, PullConsumer, PushConsumer, RecvMessage

CONSUME_SUCCESS = 0
RECONSUME_LATER = 1
TOPIC = "first"
COUNT = 24
TIMEOUT_S = 90


def start(client):
    client.set_namesrv_addr(os.environ["RAFTMQ_ENDPOINT"])
    client.start()
    return client


def send_all(bodies):
    producer = start(Producer("writers"))
    for body in bodies:
        message = Message(TOPIC)
        message.set_body(body)
        assert producer.send_sync(message).status == 0, body


def pull_consumer_reads_every_queue(bodies):
    """The consumer keeps its offsets by queue ID, so these must not repeat in a broker group."""
    pulled = sorted(message.body for message in start(PullConsumer("pullers")).pull(TOPIC))
    assert pulled == bodies, f"pulled {len(pulled)} of {len(bodies)} messages"


def failed_messages_are_retried(bodies):
    """The client's send-back does not name the topic, and it commits the offset even after an error."""
    retried = set()

    def fail_first_delivery(_consumer, pointer):
        message = RecvMessage(pointer)
        if message.reconsume_times == 0:
            return RECONSUME_LATER
        retried.add(message.body)
        return CONSUME_SUCCESS

    consumer = PushConsumer("readers")
    consumer.subscribe(TOPIC, callback=None)
    # A public callback fails a message with an exception, after which ctypes returns an undefined status.
    consumer._register_callback(fail_first_delivery)
    start(consumer)
    deadline = time.monotonic() + TIMEOUT_S
    while missing := set(bodies) - retried:
        assert time.monotonic() < deadline, f"{len(missing)} of {len(bodies)} messages were not retried"
        time.sleep(0.1)


def main():
    bodies = [b"message-%02d" % number for number in range(COUNT)]
    send_all(bodies)
    for test in pull_consumer_reads_every_queue, failed_messages_are_retried:
        try:
            test(bodies)
        except AssertionError as error:
            print(f"FAIL {test.__name__}: {error}")
            return 1
        print(f"ok {test.__name__}")
    return 0


if __name__ == "__main__":
    exit_code = main()
    sys.stdout.flush()
    # The C++ library waits for its long polls when the interpreter shuts down.
    os._exit(exit_code)
