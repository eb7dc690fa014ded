#!/usr/bin/env python3
"""The load generator of k8s-test.sh: k8s_load.py DRIVERS GRPC_ADDRESS CLASSIC_ADDRESS SECRET_KEY TOPIC_PREFIX CLIENTS

CLIENTS names official clients, such as "java classic-go". Each sends to and receives from a normal topic and a FIFO topic.
The script prints "running" once every client has received from both topics, and sends until the file "stop" exists.
The file "stop-TOPIC" stops one producer early. Failed sends are retried, as an application would do.

Exits with 1 if a message is lost or out of order, or if a send failed. "stop" contains a regular expression for the
topics on which sends may fail, because some sends can use only one node (see "Clients" in docs/guides/kubernetes.md).
"""

import itertools
import json
import os
import pathlib
import queue
import re
import subprocess
import sys
import threading
import time

DRIVER = pathlib.Path(__file__).resolve().parent.parent / "chaos-tests/clients/driver.sh"
PAUSE_SECONDS = 0.25
MESSAGE_GROUPS = 4
# Covers the invisible time of messages in flight on a failed node, and the 30 s route refresh of remoting clients.
WAIT_SECONDS = 180


def faults(sent, received, ordered):
    """Returns the loss and ordering errors in `received`, given that 0 to `sent` - 1 were sent. Duplicates are allowed.

    >>> faults(5, [1, 0, 4, 0, 2, 3], ordered=True)
    []
    >>> faults(5, [1, 4, 0, 2], ordered=True)
    ['1 not received, the first is 3', '0 came after 4']
    >>> faults(5, [1, 4, 0, 2, 3], ordered=False)
    []
    """
    missing = set(range(sent)) - set(received)
    found = [f"{len(missing)} not received, the first is {min(missing)}"] if missing else []
    latest = {}
    for number in dict.fromkeys(received) if ordered else []:
        before = latest.get(number % MESSAGE_GROUPS, -1)
        if number < before:
            found.append(f"{number} came after {before}")
        latest[number % MESSAGE_GROUPS] = number
    return found


class Driver:
    """A process that runs one official client. See chaos-tests/clients/README.md."""

    def __init__(self, client, drivers):
        os.makedirs(client, exist_ok=True)
        self.process = subprocess.Popen(
            [DRIVER, "run", client, "5.5.1"], cwd=client, env={**os.environ, "DRIVER_OUT": f"{drivers}/{client}"},
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=open(f"{client}/stderr", "w"), text=True)
        self.numbers, self.answers, self.received, self.lock = itertools.count(), {}, {}, threading.Lock()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            said = json.loads(line) if line.startswith("{") else {}
            if "seq" in said:
                self.answers.pop(said["seq"]).put(said.get("error"))
            elif "body" in said:
                self.received[said["topic"]].append(int(said["body"]))

    def do(self, what, **fields):
        """Returns the client's error, or None."""
        answer = queue.Queue()
        with self.lock:
            number = next(self.numbers)
            self.answers[number] = answer
            print(json.dumps({"seq": number, "do": what, **fields}), file=self.process.stdin, flush=True)
        return answer.get(timeout=WAIT_SECONDS)


class Flow(threading.Thread):
    """A producer and a consumer of one topic. The producer retries each sequence number until the send succeeds."""

    def __init__(self, driver, client, kind, connection, prefix):
        super().__init__(daemon=True)
        self.driver, self.topic, self.connection = driver, f"{prefix}{client}-{kind}", connection
        self.classic, self.ordered = client.startswith("classic"), kind == "fifo"
        self.received = driver.received[self.topic] = []
        self.sent, self.errors, self.longest, self.ended = 0, [], 0, False

    def run(self):
        kind = "orderly" if self.classic and self.ordered else "push"
        for role in ("producer", "consumer"):
            fields = {"id": f"{self.topic}-{role}", "topic": self.topic, "group": self.topic, "kind": kind}
            while error := self.driver.do(role, **fields, **self.connection):
                self.pause_after(error)
        while not os.path.exists("stop") and not os.path.exists(f"stop-{self.topic}"):
            key, begin = str(self.sent % MESSAGE_GROUPS), time.time()
            order = {} if not self.ordered else {"how": "select", "key": key} if self.classic else {"message_group": key}
            while error := self.driver.do("send", id=f"{self.topic}-producer", topic=self.topic, bodies=[str(self.sent)], **order):
                # Failures of the first send are ignored, because Java class loading can exceed the timeout.
                if self.sent:
                    self.errors.append(error)
                self.pause_after(error)
            self.longest = max(self.longest, time.time() - begin) if self.sent else 0
            self.sent += 1
            time.sleep(PAUSE_SECONDS)
        self.ended = True

    def pause_after(self, error):
        print(time.strftime("%T"), self.topic, error, file=sys.stderr, flush=True)
        time.sleep(1)

    def is_complete(self):
        return self.ended and not faults(self.sent, self.received, ordered=False)


def wait_for(condition):
    deadline = time.time() + WAIT_SECONDS
    while not condition() and time.time() < deadline:
        time.sleep(0.5)
    return condition()


def main():
    drivers, grpc, classic, secret_key, prefix, clients = sys.argv[1:]
    flows = []
    for client in clients.split():
        driver = Driver(client, drivers)
        address = classic if client.startswith("classic") else grpc
        if client == "classic-go":  # This client accepts a host name only in a URL.
            address = f"http://{address}"
        # The timeout is for remoting clients. See "Clients" in docs/guides/kubernetes.md.
        connection = {"name_server": address, "access_key": "app", "secret_key": secret_key, "timeout_ms": 10_000}
        for kind in ("normal", "fifo"):
            flow = Flow(driver, client, kind, connection, prefix)
            flows.append(flow)
            flow.start()
            if not wait_for(lambda: flow.sent):
                sys.exit(f"{flow.topic} cannot send")
    if not wait_for(lambda: all(flow.received for flow in flows)):
        sys.exit(f"no message was received from {[flow.topic for flow in flows if not flow.received]}")
    print("running", flush=True)
    while not os.path.exists("stop"):
        time.sleep(0.5)
    wait_for(lambda: all(flow.is_complete() for flow in flows))

    wrong, may_fail = [], pathlib.Path("stop").read_text().strip()
    for flow in flows:
        print(f"{flow.topic:20} sent {flow.sent:5}, failed {len(flow.errors):3}, longest {flow.longest:4.1f} s, "
              f"duplicates {len(flow.received) - len(set(flow.received))}")
        for error in flow.errors[:1]:
            print(f"    {error[:300]!r}")
        found = faults(flow.sent, flow.received, flow.ordered)[:3]
        if not flow.ended:
            found.append("the producer hangs or has crashed")
        if flow.errors and not re.search(may_fail, flow.topic):
            found.append("sends failed")
        wrong += [f"WRONG: {flow.topic}: {text}" for text in found]
    sys.exit("\n".join(wrong) or 0)


if __name__ == "__main__":
    main()
