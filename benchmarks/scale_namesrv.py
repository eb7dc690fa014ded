"""Measures the memory and the route queries of a name server with simulated broker groups. Needs Linux.

A small and a large name server are queried alternately for random topics, so that noise
affects both equally. The latency includes this client, so the table also shows the name server's CPU time per query.
"""

import collections
import contextlib
import os
import random
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

from launcher import kill, wait_until_ready
from wire import Grpc, Remoting, field, fixed64

PORT = int(os.environ.get("BENCH_PORT", "9081"))
# The numbers of broker groups and topics.
SIZES = [(4, 100), (100, 100_000)]
PLACEMENTS = 4
RETRY_PLACEHOLDERS = 1_000
PROTOCOLS = ["gRPC", "remoting"]
ROUNDS = 8
ROUND_SECONDS = 0.5
RESIDENT_MIB_MAX = 200
# The highest allowed cost of a query in the large name server, relative to the small one, whose table fits in the CPU cache.
COST_RATIO_MAX = 1.25
GET_ROUTEINFO_BY_TOPIC = 105


def topic_name(number):
    return f"production-order-events-{number:06}"


def group_name(number):
    return f"broker-{number:03}"


def route_topic(name, queue_count, topic_id):
    """Encodes one element of `GroupRoute.topics` (proto/raftmq/v1/route.proto) that accepts normal messages."""
    return field(6, field(1, name) + field(2, queue_count) + field(3, 1) + fixed64(6, topic_id))


def group_route(group, group_count):
    """Encodes a `GroupRoute` with three members and no topics."""
    name = group_name(group)
    identity = field(1, "DefaultCluster") + field(2, name) + fixed64(20, group + 1)
    term_leader_and_revision = field(3, 1) + field(4, 1) + field(7, 1)
    members = (field(5, field(1, node) + field(2, f"{name}-{node}") + field(3, f"10.0.{100 + group}.{node}:8081")) for node in (1, 2, 3))
    catalog = field(22, fixed64(1, 1)) + b"".join(fixed64(30, member + 1) for member in range(group_count))
    return identity + term_leader_and_revision + b"".join(members) + catalog


class NameServer:
    """A name server process, the connections of its broker groups, and its measurements by protocol."""

    def __init__(self, stack, binary, port, group_count, topic_count):
        self.port = port
        self.group_count = group_count
        self.topic_count = topic_count
        self.latencies = collections.defaultdict(list)
        self.query_cpu_seconds = collections.Counter()
        command = [binary, "namesrv", f"--listen=127.0.0.1:{port}", f"--http-listen=127.0.0.1:{port + 3}"]
        self.process = subprocess.Popen(command, env={"RUST_LOG": "error", **os.environ})
        stack.callback(kill, self.process)
        wait_until_ready(port + 3, "/livez")
        retries = [route_topic(f"%RETRY%order-consumers-{number:04}", 1, 0) for number in range(RETRY_PLACEHOLDERS)]
        topics = [list(retries) for _ in range(group_count)]
        for number in range(topic_count):
            topic = route_topic(topic_name(number), 8, number + 1)
            for group in self.placement(number):
                topics[group].append(topic)
        self.leaders = []
        for group in range(group_count):
            self.leaders.append(Grpc(port))
            self.register(group, b"".join(topics[group]))

    def placement(self, topic):
        return [(topic + offset) % self.group_count for offset in range(PLACEMENTS)]

    def register(self, group, route_fields):
        ttl = field(2, 60_000)
        request = field(1, group_route(group, self.group_count) + route_fields) + ttl
        if rejection := self.leaders[group].call("/raftmq.v1.NameServer/Register", request):
            sys.exit(f"the name server rejected {group_name(group)}: {bytes(rejection)}")

    def send_heartbeats(self):
        base_revision = field(21, 1)
        for group in range(self.group_count):
            self.register(group, base_revision)

    def query(self, protocol):
        """Queries routes for one round, and verifies that each lists the broker groups of its topic."""
        client = Grpc(self.port) if protocol == "gRPC" else Remoting(self.port)
        cpu_before = self.cpu_seconds()
        deadline = time.monotonic() + ROUND_SECONDS
        while time.monotonic() < deadline:
            number = random.randrange(self.topic_count)
            name = topic_name(number)
            begin = time.perf_counter()
            if protocol == "gRPC":
                route = client.call("/apache.rocketmq.v2.MessagingService/QueryRoute", field(1, field(2, name)))
            else:
                route = client.call(GET_ROUTEINFO_BY_TOPIC, {"topic": name})
            self.latencies[protocol].append(time.perf_counter() - begin)
            if not all(group_name(group).encode() in route for group in self.placement(number)):
                sys.exit(f"the {protocol} route of {name} lacks a broker group: {bytes(route)}")
        self.query_cpu_seconds[protocol] += self.cpu_seconds() - cpu_before

    def cpu_seconds(self):
        # Fields 14 and 15 in proc(5) are `utime` and `stime`.
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_resident_mib(self):
        return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[1]) / 1024

    def costs_us(self, protocol):
        latencies = self.latencies[protocol]
        return {
            "median latency": 1e6 * statistics.median(latencies),
            "p99 latency": 1e6 * statistics.quantiles(latencies, n=100)[-1],
            "CPU time": 1e6 * self.query_cpu_seconds[protocol] / len(latencies),
        }


def missed(small, large):
    """Yields a message for each target that was missed."""
    if (resident := large.peak_resident_mib()) >= RESIDENT_MIB_MAX:
        yield f"the name server used {resident:.0f} MiB; the limit is {RESIDENT_MIB_MAX} MiB"
    for protocol in PROTOCOLS:
        for cost in ["median latency", "CPU time"]:
            ratio = large.costs_us(protocol)[cost] / small.costs_us(protocol)[cost]
            if ratio > COST_RATIO_MAX:
                yield f"the {cost} of a {protocol} query grew by a factor of {ratio:.2f}; the limit is {COST_RATIO_MAX}"


def measure(binary):
    """Prints the table, and yields a message for each target that was missed."""
    with contextlib.ExitStack() as stack:
        servers = [NameServer(stack, binary, PORT + 10 * index, *size) for index, size in enumerate(SIZES)]
        for _ in range(ROUNDS):
            for server in servers:
                server.send_heartbeats()
                for protocol in PROTOCOLS:
                    server.query(protocol)
        print("\n| protocol | broker groups | topics | peak RSS MiB | median µs | p99 µs | CPU µs per query |")
        print("|---|---|---|---|---|---|---|")
        for protocol in PROTOCOLS:
            for server in servers:
                values = [server.group_count, server.topic_count, server.peak_resident_mib(), *server.costs_us(protocol).values()]
                print(f"| {protocol} | {' | '.join(f'{value:,.0f}' for value in values)} |")
        yield from missed(*servers)
