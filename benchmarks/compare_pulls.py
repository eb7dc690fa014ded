"""Measures what waiting remoting pulls cost. It sends raw frames, because so many Java consumers do not fit on one machine."""

import contextlib
import itertools
import json
import math
import select
import socket
import struct
import time

from compare_servers import Failure, counter, cpu_us
from wire import remoting_frame

SEND_MESSAGE = 10
PULL_MESSAGE = 11
UPDATE_AND_CREATE_TOPIC = 17
HEART_BEAT = 34
UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200
SUCCESS = 0
PULL_NOT_FOUND = 19
FLAG_RESPONSE = 1
FLAG_SUSPEND = 2
TOPICS = [f"topic-{number}" for number in range(100)]
QUEUES_PER_TOPIC = 8
QUEUES = list(itertools.product(TOPICS, range(QUEUES_PER_TOPIC)))
# The request id of a pull is the index of its queue, and this id marks all other requests.
CALL_ID = len(QUEUES)
# The broker ends a long poll after this time, so the whole measurement must fit into it.
POLL_S = 20
SETTLE_S = 1
DELIVERY_S = 3


def queue_fields(index):
    topic, queue_id = QUEUES[index]
    return {"topic": topic, "bname": "broker-a", "queueId": str(queue_id)}


class Service:
    """A consumer group with one connection, which pulls each of its queues once."""

    def __init__(self, number, port, pull_count):
        self.group = f"service-{number}"
        self.pull_count = pull_count
        # Each service has its own address, because a node limits the memory per IP address.
        source = f"127.1.{number // 250}.{number % 250 + 1}"
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=POLL_S, source_address=(source, 0))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unparsed = bytearray()
        # The response headers by request id.
        self.responses = {}

    def receive(self):
        if not (data := self.socket.recv(1 << 20)):
            raise Failure(f"the node closed the connection of {self.group}")
        self.unparsed += data
        while len(self.unparsed) >= 8:
            length, header_length = struct.unpack_from(">II", self.unparsed)
            if len(self.unparsed) < 4 + length:
                break
            header = json.loads(self.unparsed[8:8 + header_length])
            del self.unparsed[:4 + length]
            if header["flag"] & FLAG_RESPONSE:
                self.responses[header["opaque"]] = header

    def exchange(self, code, fields, body=b""):
        self.socket.sendall(remoting_frame(code, fields, body, CALL_ID))
        while CALL_ID not in self.responses:
            self.receive()
        return self.responses.pop(CALL_ID)

    def call(self, code, fields, body=b""):
        response = self.exchange(code, fields, body)
        if response["code"] != SUCCESS:
            raise Failure(f"the request with code {code} failed: {response}")

    def join(self):
        """Creates the group, and registers its subscriptions as a push consumer does."""
        self.call(UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, json.dumps({"groupName": self.group}).encode())
        consumer = {
            "groupName": self.group, "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
            "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET",
            "subscriptionDataSet": [{"topic": topic, "subString": "*", "subVersion": 1, "expressionType": "TAG"} for topic in TOPICS],
        }
        self.call(HEART_BEAT, {}, json.dumps({"clientID": self.group, "consumerDataSet": [consumer], "producerDataSet": []}).encode())

    def pull_fields(self, index, flags):
        return queue_fields(index) | {
            "consumerGroup": self.group, "queueOffset": "0", "maxMsgNums": "32",
            "sysFlag": str(flags), "commitOffset": "0", "suspendTimeoutMillis": str(1000 * POLL_S), "subVersion": "1",
            "expressionType": "TAG",
        }

    def start_pulls(self):
        frames = [remoting_frame(PULL_MESSAGE, self.pull_fields(index, FLAG_SUSPEND), opaque=index) for index in range(self.pull_count)]
        self.socket.sendall(b"".join(frames))
        # A pull that does not wait follows the others, so that the services start one after another.
        self.exchange(PULL_MESSAGE, self.pull_fields(0, 0))


def receive_until(services, deadline, is_done=lambda: False):
    by_descriptor = {service.socket.fileno(): service for service in services}
    poller = select.poll()
    for descriptor in by_descriptor:
        poller.register(descriptor, select.POLLIN)
    while not is_done() and (remaining_s := deadline - time.monotonic()) > 0:
        for descriptor, _ in poller.poll(1000 * remaining_s):
            by_descriptor[descriptor].receive()


def deliver(services):
    """Sends a message to the first queue, and measures the time until all pulls that wait for it have received it."""
    waiting = [service for service in services if 0 not in service.responses]
    fields = queue_fields(0) | {"producerGroup": "producers", "sysFlag": "0", "bornTimestamp": "0", "flag": "0"}
    sent = time.monotonic()
    services[0].call(SEND_MESSAGE, fields, bytes(1024))
    receive_until(waiting, sent + DELIVERY_S, lambda: all(0 in service.responses for service in waiting))
    wake_us = (time.monotonic() - sent) * 1e6
    served = [service for service in waiting if service.responses.get(0, {}).get("code") == SUCCESS]
    return {"wake_us": wake_us, "lost": len(waiting) - len(served)}


def measure(server, count, seconds):
    """Spreads `count` pulls over the nodes of a RaftMQ server. The memory of a pull is summed over all nodes."""
    pids = [process.pid for process in server.nodes().values()]

    def resident_bytes():
        return [1024 * counter(pid, "status", "RssAnon") for pid in pids]

    with contextlib.ExitStack() as cleanup:
        services = []
        for number, port in zip(range(math.ceil(count / len(QUEUES))), itertools.cycle(server.client_ports.values())):
            services.append(Service(number, port, min(len(QUEUES), count - number * len(QUEUES))))
            cleanup.enter_context(services[-1].socket)
        settings = {"readQueueNums": str(QUEUES_PER_TOPIC), "writeQueueNums": str(QUEUES_PER_TOPIC), "perm": "6"}
        for topic in TOPICS:
            services[0].call(UPDATE_AND_CREATE_TOPIC, {"topic": topic} | settings)
        for service in services:
            service.join()

        bytes_before = sum(resident_bytes())
        started = time.monotonic()
        for service in services:
            service.start_pulls()
        start_s = time.monotonic() - started
        receive_until(services, time.monotonic() + SETTLE_S)

        idle_s = max(1, min(seconds, POLL_S - start_s - SETTLE_S - DELIVERY_S))
        cpu_before_us = sum(map(cpu_us, pids))
        receive_until(services, time.monotonic() + idle_s)
        cores = (sum(map(cpu_us, pids)) - cpu_before_us) / 1e6 / idle_s
        resident = resident_bytes()
        codes = [header["code"] for service in services for header in service.responses.values()]
        waiting = count - len(codes)
        if not waiting:
            raise Failure(f"no pull is waiting; the first response was {services[0].responses[0]}")
        return deliver(services) | {
            "start_s": start_s,
            "waiting": waiting,
            "expired": codes.count(PULL_NOT_FOUND),
            "rejected": len(codes) - codes.count(PULL_NOT_FOUND),
            "bytes_per_pull": (sum(resident) - bytes_before) / waiting,
            "cores": cores,
            "memory_mib": max(resident) / 2**20,
        }
