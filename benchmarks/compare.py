"""Compares RaftMQ binaries with each other and with RocketMQ, in alternating rounds.

docs/internals/performance.md describes the method. The tables are printed, and each round is saved as JSON.
"""

import argparse
import contextlib
import datetime
import functools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Callable, NamedTuple

import compare_cells
import compare_pulls
from compare_cells import APPLICATIONS, FLEETS, KILLS, SEND_ROWS, SETS, TOPIC_ROWS, Cell
from compare_clients import JavaClient, NativeClient
from compare_report import describe, report
from compare_servers import TARGET, Echo, Failure, RaftMq, RocketMq, compiler_us, counter, cpu_us, threads
from launcher import Timeout, kill

NODE_COUNTS = {"raftmq": 3, "raftmq-single": 1}
OTHERS = {
    "rocketmq": lambda has_grpc: RocketMq(1, "SYNC_FLUSH", has_grpc),
    "rocketmq-async": lambda has_grpc: RocketMq(1, "ASYNC_FLUSH", has_grpc),
    "rocketmq-dledger": lambda _: RocketMq(3, "SYNC_FLUSH", False),
    "echo": lambda _: Echo(),
}
PROTOCOLS = ["remoting", "gRPC"]
# The unmeasured load before a cell, relative to the cell's duration, and the limit of the wait for its deliveries.
SETTLE_SHARE = 0.25
SETTLE_WAIT_S = 5
WARM_UP_WINDOW_S = 1
# A rate is level if the last two windows were at most this much faster than the two before them.
LEVEL_GROWTH_MAX = 1.05
# A rate also stays flat while methods wait to be compiled. The JIT compilers of all JVMs together must therefore have
# been busy for at most this share of the last window.
LEVEL_COMPILER_SHARE_MAX = 0.1


def log(text):
    print(f"{datetime.datetime.now():%H:%M:%S} {text}", file=sys.stderr, flush=True)


class System(NamedTuple):
    name: str
    # This function returns a context manager that provides the running server.
    start: Callable
    # The pairs of a cell and a protocol that the system supports.
    tasks: list


class Run:
    def __init__(self, options, cleanup):
        self.options = options
        self.cleanup = cleanup
        self.native = NativeClient(options.binaries[-1])
        self.results = []
        self.failures = []
        self.warnings = []
        self.warmed_up = set()

    @functools.cached_property
    def java(self):
        return JavaClient(self.cleanup)

    @contextlib.contextmanager
    def attempt(self, description):
        """Records a failure and continues, so that one system cannot discard the results of the others."""
        try:
            yield
        except (Failure, Timeout, OSError, subprocess.SubprocessError) as error:
            self.failures.append(f"{description}: {error}")
            log(f"FAILED: {description}: {error}")

    def run(self):
        systems = []
        for name, create in self.selected_systems():
            with self.attempt(f"the warm-up of {name}"):
                systems.append(self.prepare(name, create))
        for number in range(1, self.options.rounds + 1):
            for system in systems if number % 2 else reversed(systems):
                self.take_turn(system, number)

    def selected_systems(self):
        """Yields the name of each system, and a function that creates its server."""
        options = self.options
        has_grpc = "gRPC" in options.protocols and any(cell.row in APPLICATIONS for cell in options.cells)
        for name in options.systems:
            if name in OTHERS:
                yield name, functools.partial(self.create, OTHERS[name], has_grpc)
                continue
            settings = [f"--memory-limit={options.memory_limit}"]
            for label, binary in label_binaries(options.binaries):
                yield f"{name} {label}".strip(), functools.partial(self.create, RaftMq, binary, NODE_COUNTS[name], settings)

    def create(self, constructor, *arguments):
        server = constructor(*arguments)
        server.has_proxy = any(cell.round_trip_ms for cell in self.options.cells)
        server.has_slow_disk = any(cell.flush_delay_ms for cell in self.options.cells)
        return server

    def supports(self, server, cell, protocol):
        is_raftmq = isinstance(server, RaftMq)
        if protocol not in self.options.protocols:
            return False
        if cell.flush_delay_ms and not is_raftmq:
            return False
        if isinstance(server, Echo):
            return cell.row in SEND_ROWS
        if isinstance(server, RocketMq) and server.node_count > 1 and cell.round_trip_ms:
            # A DLedger node listens on the port that its peers dial, so no proxy fits between them.
            return False
        if cell.row == "end-to-end":
            return is_raftmq and protocol == "gRPC"
        if cell.row in TOPIC_ROWS:
            return is_raftmq or protocol == "remoting"
        if cell.row in [*KILLS, "pulls"]:
            return is_raftmq and server.node_count > 1 and protocol == "remoting"
        return cell.row not in FLEETS or protocol == "remoting"

    def session(self, server, cell, protocol):
        if cell.row not in TOPIC_ROWS:
            return self.java.application_session(server, protocol, cell, self.options.queues, self.options.wait_seconds)
        return self.native.topic_session(server, protocol, cell, self.options.queues, self.options.seconds)

    def prepare(self, name, create):
        """Warms up the JVMs for a system. A Java server then stays warm, and is paused between its turns."""
        server = create()
        # The gRPC cells are last, because the long polls of their consumers outlive them.
        tasks = [(cell, protocol) for protocol in server.protocols for cell in self.options.cells if self.supports(server, cell, protocol)]
        warm_ups = []
        for cell, protocol in tasks:
            # All servers that are not written in Java share the warm-up of the client.
            key = (name if server.is_java else None, cell.warm_up(), protocol)
            has_jvm = server.is_java or cell.row not in [*TOPIC_ROWS, "pulls"]
            if self.options.warm_up_seconds and has_jvm and key not in self.warmed_up:
                self.warmed_up.add(key)
                warm_ups.append((cell.warm_up(), protocol))
        stays_running = server.is_java and tasks
        if not warm_ups and not stays_running:
            return System(name, create, tasks)
        with contextlib.ExitStack() as running:
            running.enter_context(server)
            for cell, protocol in warm_ups:
                self.warm_up(f"{name}, {cell.name}, {protocol}", server, cell, protocol)
            if not stays_running:
                return System(name, create, tasks)
            server.pause()
            self.cleanup.enter_context(running.pop_all())
            return System(name, server.resumed, tasks)

    def warm_up(self, description, server, cell, protocol):
        def compiled_us():
            clients = [] if cell.row in TOPIC_ROWS else [self.java.process]
            return sum(compiler_us(process.pid) for process in [*clients, *server.processes.values()])

        with self.session(server, cell, protocol) as run:
            deadline = time.monotonic() + self.options.warm_up_seconds
            rates = []
            while (started := time.monotonic()) < deadline:
                before_us = compiled_us()
                rates.append(run(WARM_UP_WINDOW_S)["messages_per_s"])
                share = (compiled_us() - before_us) / 1e6 / (time.monotonic() - started)
                log(f"warming up {description}: {rates[-1]:,.0f}/s, JIT busy {share:.0%}")
                is_flat = len(rates) >= 4 and sum(rates[-2:]) <= LEVEL_GROWTH_MAX * sum(rates[-4:-2])
                if is_flat and share <= LEVEL_COMPILER_SHARE_MAX:
                    return
        self.warnings.append(f"The warm-up of {description} ended before its rate was level, so the results may understate it.")

    def take_turn(self, system, number):
        shared = [(cell, protocol) for cell, protocol in system.tasks if not cell.needs_own_server()]
        separate = [[task] for task in system.tasks if task not in shared]
        for tasks in filter(None, [*separate, shared]):
            with self.attempt(f"round {number}, {system.name}"), system.start() as server:
                for cell, protocol in tasks:
                    description = f"round {number}, {system.name}, {cell.name}, {protocol}"
                    result = self.measure(server, cell, protocol)
                    self.results.append({"round": number, "system": system.name, "cell": cell.name, "protocol": protocol} | result)
                    log(f"{description}: {describe(result)}")
                    if missing := result.get("unserved", 0) + result.get("lost", 0):
                        self.failures.append(f"{description}: {missing:,} deliveries are missing")

    def measure(self, server, cell, protocol):
        seconds = self.options.seconds
        server.set_delays(cell.round_trip_ms, cell.flush_delay_ms)
        if cell.row == "pulls":
            return compare_pulls.measure(server, cell.load, seconds)
        client = self.native if cell.row in TOPIC_ROWS else self.java
        with self.session(server, cell, protocol) as run:
            if cell.row in TOPIC_ROWS:
                run(SETTLE_SHARE * seconds)
            else:
                run(SETTLE_SHARE * seconds, SETTLE_WAIT_S)
            if cell.row in KILLS:
                victim = server.leader() if cell.row == "kill-leader" else server.busiest_follower()
                # The costs cover only the surviving processes.
                process = server.processes.pop(victim)
                self.cleanup.callback(kill, process)
                threading.Timer(seconds / 2, kill, [process]).start()
            before = Usage.sample(server, client)
            result = run(seconds)
            after = Usage.sample(server, client)
        if not result["messages"]:
            raise Failure(f"{cell.name} over {protocol}: no message was acknowledged, and {result['errors']} sends failed")
        return result | after.costs_since(before, result["messages"])


class Usage(NamedTuple):
    """The counters of a server and its client at one time. The dictionaries have one entry per process."""

    time_us: float
    cpu_us: dict
    written_bytes: dict
    # One entry per thread.
    thread_us: dict
    client_cpu_us: float
    peer_bytes: int
    memory_mib: float

    @classmethod
    def sample(cls, server, client):
        return cls(
            time_us=time.monotonic() * 1e6,
            cpu_us={name: cpu_us(process.pid) for name, process in server.processes.items()},
            written_bytes={name: counter(process.pid, "io", "write_bytes") for name, process in server.nodes().items()},
            thread_us={thread: run_us for process in server.nodes().values() for thread, _, run_us, _ in threads(process.pid)},
            client_cpu_us=client.cpu_us(),
            peer_bytes=server.peer_bytes(),
            memory_mib=max(counter(process.pid, "status", "RssAnon") for process in server.nodes().values()) / 1024,
        )

    def costs_since(self, before, messages):
        used_us = [self.cpu_us[name] - earlier for name, earlier in before.cpu_us.items()]
        written_bytes = [self.written_bytes[name] - earlier for name, earlier in before.written_bytes.items()]
        costs = {
            "cores": sum(used_us) / (self.time_us - before.time_us),
            "server_cpu_us": sum(used_us) / messages,
            "node_cpu_us": max(used_us) / messages,
            "thread_cpu_us": max(run_us - before.thread_us.get(thread, 0) for thread, run_us in self.thread_us.items()) / messages,
            "client_cpu_us": (self.client_cpu_us - before.client_cpu_us) / messages,
            "written_bytes": max(written_bytes) / messages,
            "memory_mib": self.memory_mib,
        }
        if self.peer_bytes:
            costs["peer_bytes"] = (self.peer_bytes - before.peer_bytes) / messages
        return costs


def label_binaries(binaries):
    """Labels several binaries with their file names, or with their paths if those are ambiguous."""
    names = [binary.name for binary in binaries]
    if len(names) == 1:
        return [("", binaries[0])]
    return zip(names if len(set(names)) == len(names) else binaries, binaries)


def parse_options():
    sets = "\n".join(f"  {name:27} {cells}" for name, cells in SETS.items())
    epilog = f"{compare_cells.__doc__}\nA set stands for several cells:\n{sets}"
    parser = argparse.ArgumentParser(description=__doc__, epilog=epilog, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("cells", nargs="*", default=["ceiling", "peak"], metavar="CELL", help="cells or sets (default: ceiling peak)")
    add("--binaries", nargs="+", type=Path, default=[TARGET / "dist/raftmq"], metavar="PATH", help="the RaftMQ binaries, the baseline first; the last one also generates the load")
    add("--systems", nargs="+", choices=[*NODE_COUNTS, *OTHERS], metavar="SYSTEM",
        help="any of: %(choices)s. All flush before they acknowledge, except for echo, rocketmq-dledger and those named async "
        "(default: raftmq for several binaries, and otherwise raftmq-single rocketmq raftmq rocketmq-dledger)")
    add("--protocols", nargs="+", default=PROTOCOLS, choices=PROTOCOLS, help="the protocols of RaftMQ and RocketMQ")
    add("--memory-limit", default="1GiB", metavar="SIZE", help="the memory_limit of each RaftMQ node (default: %(default)s)")
    add("--queues", type=int, default=9, metavar="COUNT",
        help="the queues per topic (default: %(default)s)")
    add("--rounds", type=int, default=3, help="the number of rounds (default: %(default)s)")
    add("--seconds", type=float, default=3, help="the duration of a cell (default: %(default)s)")
    add("--warm-up-seconds", type=float, default=120, help="the limit of each warm-up; 0 skips them (default: %(default)s)")
    add("--wait-seconds", type=float, default=90,
        help="the wait for deliveries after a start and after a cell, after which they count as unserved or lost (default: %(default)s)")
    add("--output", type=Path, default=TARGET / "bench/result.json", metavar="JSON", help="the result file (default: target/bench/result.json)")
    options = parser.parse_args()
    try:
        options.cells = [Cell.parse(text) for word in options.cells for text in SETS.get(word, word).split()]
    except ValueError as error:
        parser.error(str(error))
    for binary in options.binaries:
        if not os.access(binary, os.X_OK):
            parser.error(f"{binary} is not an executable file")
    options.binaries = [binary.absolute() for binary in options.binaries]
    if not options.systems:
        options.systems = ["raftmq"] if len(options.binaries) > 1 else ["raftmq-single", "rocketmq", "raftmq", "rocketmq-dledger"]
    return options


def main():
    options = parse_options()
    # Exiting normally stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    (TARGET / "bench").mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as cleanup:
        run = Run(options, cleanup)
        try:
            run.run()
        finally:
            options.output.write_text(json.dumps({"arguments": sys.argv[1:], "results": run.results}, indent=1))
            print(report(run.results), *run.warnings, sep="\n")
    if run.failures:
        sys.exit("\n".join(f"FAILED: {failure}" for failure in run.failures))


if __name__ == "__main__":
    main()
