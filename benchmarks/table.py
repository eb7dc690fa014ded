"""Times each feature of RaftMQ beside its peer, and prints the worst rows first.

benchmarks/README.md describes the method. Each round is also saved as JSON.
"""

import argparse
import contextlib
import functools
import json
import os
import re
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from compare_servers import (
    TARGET,
    Artemis,
    JmsClient,
    RaftMq,
    RocketMq,
    compiler_us,
    counter,
    cpu_us,
    threads,
    tls_settings,
)
from launcher import Timeout
from rows import ROWS, Load, Row
from targets import ROW_ERRORS, Target

PEERS: dict[str, Callable[[], Any]] = {"RocketMQ": RocketMq, "Artemis": Artemis}
SETTINGS = ["--auto-create-topics=true", "--memory-limit=4GiB"]
# A JVM is warm once its compilers are busy for at most this share of a round.
WARM_COMPILER_SHARE_MAX = 0.1
# A new JVM compiles most of its code in its first row, which gets this many times the warm-up rounds.
FIRST_WARM_UP_FACTOR = 6


@dataclass(frozen=True)
class Round:
    """One measurement. CPU times and bytes are per message."""

    row: str
    system: str
    per_s: float
    latency_ms: float | None
    # The CPU time of all server processes, without a JVM's compilers.
    cpu_us: float
    node_cpu_us: float
    thread_cpu_us: float
    written_bytes: float
    compiler_share: float
    note: str


def usage(target: Target, has_jms_client: bool) -> dict[tuple[str, object], float]:
    """Returns the counters of a server, by their kind and their process or thread."""
    counters: dict[tuple[str, object], float] = {}
    for process in target.server.nodes().values():
        counters["node", process.pid] = cpu_us(process.pid)
        counters["written", process.pid] = counter(process.pid, "io", "write_bytes")
        counters["compiling", process.pid] = compiler_us(process.pid)
        for thread, name, run_us, _ in threads(process.pid):
            counters["compiler" if "CompilerThre" in name else "thread", thread] = run_us
    if has_jms_client:
        counters["compiling", "client"] = compiler_us(target.jms_client().process.pid)
    return counters


def measure(row: Row, system: str, target: Target, load: Load) -> Round:
    before = usage(target, row.peer == "Artemis")
    start = time.monotonic()
    sample = load()
    elapsed_us = (time.monotonic() - start) * 1e6
    after = usage(target, row.peer == "Artemis")

    def spent(kind: str) -> list[float]:
        return [(value - before.get(key, 0)) / sample.messages for key, value in after.items() if key[0] == kind]

    return Round(
        row=row.name,
        system=system,
        per_s=sample.messages / sample.seconds,
        latency_ms=sample.latency_ms,
        cpu_us=sum(spent("node")) - sum(spent("compiler")),
        node_cpu_us=max(spent("node")),
        thread_cpu_us=max(spent("thread")),
        written_bytes=max(spent("written")),
        compiler_share=sum(spent("compiling")) * sample.messages / elapsed_us,
        note=sample.note,
    )


class Run:
    def __init__(self, options: argparse.Namespace, cleanup: contextlib.ExitStack) -> None:
        self.options = options
        self.rounds: list[Round] = []
        self.failures: list[str] = []
        self.peer: Any = None
        self.peer_cleanup = cleanup.enter_context(contextlib.ExitStack())
        self.jms_client = functools.cache(lambda: cleanup.enter_context(contextlib.closing(JmsClient())))

    def paused_peer(self, name: str) -> Any:  # noqa: ANN401
        """Returns the peer, which stays warm from row to row."""
        if self.peer is None or self.peer.name != name:
            self.peer = None
            self.peer_cleanup.close()
            self.peer = self.peer_cleanup.enter_context(PEERS[name]())
            self.peer.pause()
        return self.peer

    def turns(self, row: Row, system: str, server: Any) -> Iterator[Round]:  # noqa: ANN401
        """Yields the rounds of one system. It is paused between them, so that it takes no CPU time from the others."""
        target = Target(server, self.options.binaries[-1], self.options.seconds, self.jms_client)
        with server.resumed():
            server.set_round_trip(row.round_trip_ms)
            loads = row.loads(target)
            is_first = not any(one.system == row.peer for one in self.rounds)
            warm_ups = self.options.warm_ups * (FIRST_WARM_UP_FACTOR if is_first and server.is_java else 1)
            for _ in range(warm_ups if server.is_java or row.peer == "Artemis" else 0):
                if measure(row, system, target, next(loads)).compiler_share <= WARM_COMPILER_SHARE_MAX:
                    break
        while True:
            with server.resumed():
                measured = measure(row, system, target, next(loads))
            yield measured

    def run(self, row: Row) -> None:
        with contextlib.ExitStack() as running:
            servers = {}
            for label, binary in zip(labels(self.options.binaries), self.options.binaries, strict=True):
                settings = [*SETTINGS, *tls_settings()]
                servers[label] = running.enter_context(RaftMq(binary, row.nodes, settings, row.round_trip_ms > 0))
            if row.peer and not self.options.no_peers:
                servers[row.peer] = self.paused_peer(row.peer)
            turns = {system: self.turns(row, system, server) for system, server in servers.items()}
            for number in range(self.options.rounds):
                for system in list(reversed(turns) if number % 2 else turns):
                    try:
                        self.rounds.append(next(turns[system]))
                    except (*ROW_ERRORS, Timeout) as error:
                        # The other systems and rows still have results.
                        self.failures.append(f"{row.name}, {system}: {error}")
                        print(f"FAILED: {self.failures[-1]}", file=sys.stderr, flush=True)
                        del turns[system]


def labels(binaries: list[Path]) -> list[str]:
    return ["RaftMQ"] if len(binaries) == 1 else [f"{number}: {path.name}" for number, path in enumerate(binaries, 1)]


def figure(value: float) -> str:
    """Formats a value with three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:.1f}" if rounded >= 10 else f"{rounded:.2f}"


class Report:
    """Formats the medians of the rounds as Markdown tables."""

    def __init__(self, rounds: list[Round], systems: list[str]) -> None:
        self.rounds = rounds
        self.systems = systems

    def median(self, row: Row, system: str | None, name: str) -> float | None:
        values = [getattr(one, name) for one in self.rounds if (one.row, one.system) == (row.name, system)]
        return statistics.median(values) if values and None not in values else None

    def speed(self, row: Row, system: str | None) -> float | None:
        latency_ms = self.median(row, system, "latency_ms")
        return 1 / latency_ms if latency_ms else self.median(row, system, "per_s")

    def ratio(self, row: Row) -> float | None:
        """Compares the last binary with the peer, or else with the first binary."""
        baseline = self.speed(row, row.peer) or (len(self.systems) > 1 and self.speed(row, self.systems[0]))
        ours = self.speed(row, self.systems[-1])
        return ours / baseline if ours and baseline else None

    def cell(self, row: Row, system: str | None) -> str:
        per_s = self.median(row, system, "per_s")
        if per_s is None:
            return ""
        if latency_ms := self.median(row, system, "latency_ms"):
            notes = [one.note for one in self.rounds if (one.row, one.system) == (row.name, system) and one.note]
            return f"{figure(latency_ms)} ms" + (f", `{statistics.mode(notes)}`" if notes else "")
        return f"{figure(per_s)} ({figure(self.median(row, system, 'cpu_us') or 0)})"

    def line(self, row: Row) -> str:
        ratio = self.ratio(row)
        cells = [self.cell(row, system) for system in [*self.systems, row.peer]]
        return f"| {row.name} | {' | '.join(cells)} | {figure(ratio) if ratio else ''} |"

    def costs(self, row: Row) -> str:
        values = (
            self.median(row, self.systems[-1], name) for name in ["node_cpu_us", "thread_cpu_us", "written_bytes"]
        )
        return f"| {row.name} | {' | '.join(figure(value or 0) for value in values)} |"

    def text(self, rows: list[Row]) -> str:
        ratios = {row.name: ratio for row in rows if (ratio := self.ratio(row))}
        lines = [f"| row | {' | '.join(self.systems)} | peer | ratio |", "|---|" + "--:|" * (len(self.systems) + 2)]
        lines += map(self.line, sorted(rows, key=lambda row: ratios.get(row.name, float("inf"))))
        lines.append(
            "\nA cell has messages per second and the servers' CPU time per message in µs, or a median latency."
        )
        if ratios:
            behind = sum(ratio < 1 for ratio in ratios.values())
            mean = statistics.geometric_mean(ratios.values())
            lines.append(f"Of {len(ratios)} ratios, {behind} are below 1. Their geometric mean is {mean:.2f}.")
        replicated = [row for row in rows if row.nodes > 1 and not self.median(row, self.systems[-1], "latency_ms")]
        if replicated:
            lines += ["\n| row | leader µs | busiest thread µs | bytes written |", "|---|--:|--:|--:|"]
            lines += map(self.costs, replicated)
        return "\n".join(lines)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rows", default="", type=re.compile, metavar="REGEX", help="the rows to measure (default: all)")
    add("--list", action="store_true", help="list the rows")
    add("--binaries", nargs="+", type=Path, required=True, metavar="PATH", help="the last one also generates the load")
    add("--no-peers", action="store_true", help="compare only the binaries, the last one with the first")
    add("--rounds", type=int, default=3, help="the number of rounds (default: %(default)s)")
    add("--seconds", type=float, default=1.5, help="the longest duration of a round (default: %(default)s)")
    add("--warm-ups", type=int, default=8, help="the most warm-up rounds of a JVM per row (default: %(default)s)")
    add("--output", type=Path, default=TARGET / "bench/result.json", help="the file for all rounds")
    options = parser.parse_args()
    options.selected = [row for row in ROWS if options.rows.search(row.name)]
    if not options.selected:
        parser.error(f"no row matches {options.rows.pattern}; --list lists the rows")
    for binary in options.binaries:
        if not options.list and not os.access(binary, os.X_OK):
            parser.error(f"{binary} is not an executable file")
    options.binaries = [binary.absolute() for binary in options.binaries]
    return options


def main() -> None:
    options = parse_options()
    if options.list:
        print(*(row.name for row in options.selected), sep="\n")
        return
    # Exiting normally stops the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    (TARGET / "bench").mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as cleanup:
        run = Run(options, cleanup)
        report = Report(run.rounds, labels(options.binaries))
        try:
            for row in options.selected:
                run.run(row)
                print(time.strftime("%H:%M:%S"), report.line(row), file=sys.stderr, flush=True)
        finally:
            options.output.write_text(json.dumps([asdict(one) for one in run.rounds], indent=1))
            print(report.text(options.selected))
    if run.failures:
        sys.exit("\n".join(f"FAILED: {failure}" for failure in run.failures))


if __name__ == "__main__":
    main()
