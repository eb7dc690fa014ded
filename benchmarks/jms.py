"""Compares RaftMQ with Artemis through the Qpid JMS client, and measures a node's memory under AMQP load. Needs Linux.

- compare: synchronous persistent sends of 1 KiB to one queue, and the latency from a send to its delivery. All servers
  flush before they acknowledge. They take turns in each round, and the table shows the median and the range of the rounds.
- scale: the peak resident memory of one node with idle connections, and while temporary queues are created and deleted.
"""

import argparse
import collections
import contextlib
import json
import os
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import uuid

from compare_servers import JAVA_START_TIMEOUT_S, ROOT, Failure, RaftMq, Server, counter, fetch, jar_version
from launcher import kill

PRODUCER_COUNTS = [1, 16, 64]
LATENCY_RATE = 200
IDLE_CONNECTIONS = 10_000
TEMPORARY_QUEUE_RATE = 1000
# The smallest limit at which a node accepts 10,000 client connections.
MEMORY_LIMIT_MIB = 4096
AMQP_HEADER = b"AMQP\0\1\0\0"
OPEN_DESCRIPTOR = b"\0\x53\x10"
HEARTBEAT_INTERVAL_S = 5

Plan = collections.namedtuple("Plan", "rounds warm_up_s measure_s scale_s")
FULL = Plan(rounds=5, warm_up_s=60, measure_s=8, scale_s=120)
QUICK = Plan(rounds=5, warm_up_s=45, measure_s=3, scale_s=20)


class Artemis(Server):
    """One Artemis node. Its journal collects writes for the duration of one flush, instead of the default 3.3 ms."""

    name = "Artemis"

    def start(self):
        library = fetch("artemis")
        self.version = jar_version(library, "artemis-server")
        # The heap holds the backlog of all rounds, so that the node does not start paging.
        java = ["java", "-Xms2g", "-Xmx12g", "-XX:+UseG1GC", f"-Dbuffer.timeout.ns={flush_ns()}", "-cp", library / "*"]
        self.spawn("broker", [*java, ROOT / "benchmarks/java/Artemis.java", self.address])
        self.wait_for_port(self.port, JAVA_START_TIMEOUT_S)

    def amqp_address(self):
        return self.address


class AmqpRaftMq(RaftMq):
    """A broker group that creates queues on first use. Clients connect to its leader."""

    def __init__(self, binary, node_count):
        super().__init__(binary, node_count, ["--auto-create-topics=true", f"--memory-limit={MEMORY_LIMIT_MIB}MiB"])

    def amqp_address(self):
        return f"127.0.0.1:{self.client_ports[self.leader()]}"

    def peak_mib(self):
        return counter(self.processes["1"].pid, "status", "VmHWM") // 1024


class Client:
    """One JVM that measures all servers."""

    def __init__(self):
        command = ["java", "-Xms512m", "-XX:+UseSerialGC", "-cp", fetch("jms") / "*", ROOT / "benchmarks/java/JmsLoad.java"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, kind, server, threads, seconds, rate=0):
        print(kind, server.amqp_address(), uuid.uuid4(), threads, rate, seconds, file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        if not line:
            raise Failure(f"the client exited during the load `{kind}` on {server.name}")
        return json.loads(line)

    def close(self):
        kill(self.process)


def flush_ns():
    """Returns the median time to overwrite and flush one block."""
    durations = []
    with tempfile.TemporaryFile() as file:
        for _ in range(200):
            start = time.monotonic_ns()
            os.pwrite(file.fileno(), bytes(4096), 0)
            os.fdatasync(file.fileno())
            durations.append(time.monotonic_ns() - start)
    return statistics.median_low(durations)


def measure(client, server, seconds):
    """Returns the send rate for each number of producers, followed by the median and 99th percentile of the latency."""
    client.run("send", server, 16, 1)
    rates = [client.run("send", server, count, seconds)["rate"] for count in PRODUCER_COUNTS]
    latency = client.run("latency", server, 4, seconds, LATENCY_RATE)
    return [*rates, latency["p50_ms"], latency["p99_ms"]]


def print_table(results):
    columns = [f"sends/s, producers: {count}" for count in PRODUCER_COUNTS]
    columns += [f"end-to-end {name} at {LATENCY_RATE}/s, ms" for name in ["p50", "p99"]]
    formats = [",.0f"] * len(PRODUCER_COUNTS) + [".2f"] * 2
    print(f"\n| server | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for name, rounds in results.items():
        cells = [
            f"{statistics.median(values):{spec}} ({min(values):{spec}}–{max(values):{spec}})"
            for values, spec in zip(zip(*rounds), formats)
        ]
        print(f"| {name} | {' | '.join(cells)} |")


def compare(client, binary, plan):
    """Prints the comparison, and yields the targets that RaftMQ has missed."""
    with Artemis() as artemis:
        client.run("send", artemis, 16, plan.warm_up_s / 2)
        client.run("latency", artemis, 16, plan.warm_up_s / 2)
        artemis.pause()
        servers = {
            f"Artemis {artemis.version}, 1 node": artemis.resumed,
            "RaftMQ, 1 node": lambda: AmqpRaftMq(binary, 1),
            "RaftMQ, 3 nodes": lambda: AmqpRaftMq(binary, 3),
        }
        results = {name: [] for name in servers}
        for number in range(plan.rounds):
            for name in reversed(servers) if number % 2 else servers:
                with servers[name]() as server:
                    results[name].append(measure(client, server, plan.measure_s))
                print(f"round {number + 1}, {name}: {results[name][-1]}", flush=True)
    print_table(results)
    theirs, ours, _ = (map(statistics.median, zip(*rounds)) for rounds in results.values())
    for count, their_rate, our_rate in zip(PRODUCER_COUNTS, theirs, ours):
        if our_rate < their_rate:
            yield f"with {count} producers, one node accepts {our_rate:,.0f} sends/s, and Artemis {their_rate:,.0f}"


def frame(body=b""):
    return struct.pack(">IBBH", 8 + len(body), 2, 0, 0) + body


def open_connection(port):
    """Returns a non-blocking socket on which both sides have sent `open`. It claims a client id, as Qpid JMS does."""
    container_id = uuid.uuid4().hex.encode()
    capability = b"sole-connection-for-container"
    # The container id and the desired capability are the first and the ninth field, with nulls between them.
    fields = bytes([0xA1, len(container_id)]) + container_id + b"\x40" * 7 + bytes([0xA3, len(capability)]) + capability
    connection = socket.create_connection(("127.0.0.1", port), timeout=30)
    connection.sendall(AMQP_HEADER + frame(OPEN_DESCRIPTOR + bytes([0xC0, len(fields) + 1, 9]) + fields))
    with connection.makefile("rb") as response:
        header = response.read(8)
        if header != AMQP_HEADER:
            raise Failure(f"the node responded to a new connection with {header!r}")
        response.read(int.from_bytes(response.read(4), "big") - 4)
    connection.setblocking(False)
    return connection


def send_heartbeats(connections):
    """Sends an empty frame on each connection, and fails if the node has sent anything else or has closed one."""
    for connection in connections:
        with contextlib.suppress(BlockingIOError):
            received = connection.recv(4096)
            if not received or received.replace(frame(), b""):
                raise Failure(f"the node closed one of {len(connections):,} idle connections: {received!r}")
        connection.sendall(frame())


def hold_idle_connections(server, seconds):
    port = int(server.amqp_address().split(":")[1])
    with contextlib.ExitStack() as stack:
        connections = []
        while len(connections) < IDLE_CONNECTIONS:
            connections.append(stack.enter_context(open_connection(port)))
            if len(connections) % 1000 == 0:
                send_heartbeats(connections)
        for _ in range(seconds // HEARTBEAT_INTERVAL_S):
            time.sleep(HEARTBEAT_INTERVAL_S)
            send_heartbeats(connections)


def check_memory(load, server, before_mib):
    peak_mib = server.peak_mib()
    line = f"{load}: the peak RSS went from {before_mib} to {peak_mib} MiB, and the limit is {MEMORY_LIMIT_MIB} MiB"
    print(line, flush=True)
    if peak_mib > MEMORY_LIMIT_MIB:
        yield line


def scale(client, binary, plan):
    """Prints the memory of a node under both loads, and yields the targets that it has missed."""
    with AmqpRaftMq(binary, 1) as server:
        before_mib = server.peak_mib()
        hold_idle_connections(server, plan.scale_s)
        yield from check_memory(f"{IDLE_CONNECTIONS:,} idle connections", server, before_mib)
    with AmqpRaftMq(binary, 1) as server:
        before_mib = server.peak_mib()
        client.run("temporary", server, 32, plan.warm_up_s / 4, TEMPORARY_QUEUE_RATE)
        result = client.run("temporary", server, 32, plan.scale_s, TEMPORARY_QUEUE_RATE)
        yield from check_memory(f"{result['count']:,} temporary queues at {result['rate']:,.0f}/s", server, before_mib)
        if result["rate"] < 0.98 * TEMPORARY_QUEUE_RATE:
            yield f"the node created {result['rate']:,.0f} temporary queues per second instead of {TEMPORARY_QUEUE_RATE:,}"


def main():
    parts = {"compare": compare, "scale": scale}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=os.path.abspath, help="the raftmq binary")
    parser.add_argument("--quick", action="store_true", help="use fewer and shorter rounds")
    parser.add_argument("--only", choices=parts, help="run one part")
    options = parser.parse_args()
    missed = []
    with contextlib.closing(Client()) as client:
        for name in [options.only] if options.only else parts:
            missed.extend(parts[name](client, options.binary, QUICK if options.quick else FULL))
    if missed:
        sys.exit("\n".join(f"MISSED: {target}" for target in missed))


if __name__ == "__main__":
    main()
