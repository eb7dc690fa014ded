"""Measures how RaftMQ scales, prints the tables, and fails if a target is missed. The optional arguments select rows.

Most rows measure small sends under a background load (see `chaos scale --help`). Each starts fresh release brokers on
loopback, one with the load and one without. SCALE_OPTIONS holds extra options for `chaos scale`. The other rows are
`large-log`, `replaced-node`, `namesrv`, `move` and `move-limited`, which needs root and runs only if it is selected.
"""

import contextlib
import json
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import scale_move
import scale_namesrv
from launcher import Timeout, broker_arguments, kill, stderr_without_audit, wait_until_ready

ROOT = Path(__file__).resolve().parent.parent
RELEASE = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release"
RAFTMQ = os.environ.get("SERVER_BINARY", RELEASE / "raftmq")
CHAOS = RELEASE / "chaos"
OPTIONS = shlex.split(os.environ.get("SCALE_OPTIONS", ""))
# The base ports of the brokers without and with background load. Node N uses four ports from base + 10 * N.
ALONE = int(os.environ.get("BENCH_PORT", "9081"))
BESIDE = ALONE + 100
# Rows in one string share their brokers, so that scrapes, snapshots and trims cover the consumers' topics and groups.
ROWS = [
    "nothing", "topics", "groups", "consumers scrapes snapshots trims", "restarts", "backlog catch-up",
    "in-flight", "slow-reader", "dead-member", "poisoned-group", "dead-node", "large-log", "replaced-node",
]
# These rows print their own tables, and yield a message for each target that was missed.
SEPARATE_ROWS = {
    "namesrv": lambda: scale_namesrv.measure(RAFTMQ),
    "move": lambda: scale_move.measure(RAFTMQ, "plain"),
    "move-limited": lambda: scale_move.measure(RAFTMQ, "limited"),
}


def start(directory, port, node, count, options):
    """Starts a broker whose member list contains the first `count` nodes, and returns its process."""
    ports = range(port + 10 * node, port + 10 * node + 4)
    peer_ports = {member + 1: port + 10 * member + 1 for member in range(count)}
    arguments = broker_arguments(node + 1, f"{directory}/{node}", ports, peer_ports)
    return subprocess.Popen(
        [RAFTMQ, *arguments, "--auto-create-topics", "--auto-create-groups", *options],
        env={"RUST_LOG": "error", **os.environ}, stderr=stderr_without_audit(),
    )


@contextlib.contextmanager
def brokers(port, count, options):
    """Starts a broker group and waits for a leader. Yields its processes and directory, and kills them on exit."""
    with tempfile.TemporaryDirectory() as directory:
        processes = [start(directory, port, node, count, options) for node in range(count)]
        try:
            for node in range(count):
                wait_until_ready(port + 10 * node + 3)
            yield processes, directory
        finally:
            kill(*processes)


def bench(*arguments):
    """Runs `raftmq bench` against the brokers with background load, and returns its JSON results."""
    return results(RAFTMQ, "bench", *arguments, "--output=json")


def results(*command):
    """Runs a benchmark program against the brokers with background load, and returns its JSON lines."""
    command = [*command, f"--endpoint=127.0.0.1:{BESIDE}"]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=900).stdout
    print(printed, end="", file=sys.stderr)
    return [json.loads(line) for line in printed.splitlines()]


def restart(processes, directory, options):
    """Restarts the first node, and returns the seconds from its start until it is ready."""
    processes[0].terminate()
    processes[0].wait()
    begin = time.monotonic()
    processes[0] = start(directory, BESIDE, 0, 1, options)
    wait_until_ready(BESIDE + 3)
    return time.monotonic() - begin


def measure(rows):
    count = 3 if rows == "dead-node" else 1
    # The default retention interval of 30 s is longer than a measurement phase.
    options = ["--retention-check-interval=500ms"] if "trims" in rows else []
    with brokers(ALONE, count, options), brokers(BESIDE, count, options) as (processes, directory):
        if rows == "dead-node":
            processes[-1].kill()
        # A broker with 100,000 topics or groups no longer creates any automatically.
        subprocess.run([RAFTMQ, "topic", "create", "scale", f"--admin=127.0.0.1:{BESIDE + 2}"], check=True, stdout=sys.stderr)
        # The clients restart within one measurement phase, which these options extend to 10 s.
        turns = ["--seconds=4.75", "--rounds=3"] if rows == "restarts" and not OPTIONS else []
        measured = results(
            CHAOS, "scale", *rows.split(), *turns, *OPTIONS, f"--alone=127.0.0.1:{ALONE}", f"--pid={processes[0].pid}",
            f"--admin=127.0.0.1:{BESIDE + 2}", f"--http=127.0.0.1:{BESIDE + 3}", f"--binary={RAFTMQ}",
        )
        yield from measured
        if rows == "topics":
            what = f"startup with {measured[-1]['beside']}"
            yield {"what": what, "seconds": restart(processes, directory, options)}
        if "catch-up" in rows:
            backlog = ["--topic=scale-backlog", "--seconds=3"]
            for _ in range(3):
                yield from bench("send", *backlog, "--concurrency=32", "--body-bytes=100", "--messages-per-request=32")
                # Each consumer spends half of its time acknowledging, so about 32 receives are in flight.
                yield from bench("receive", *backlog, "--concurrency=64", "--group=scale-backlog")


def large_log():
    """Measures the startup time of a node with 100 GiB of log."""
    options = ["--segment-size=64KiB"]
    with brokers(BESIDE, 1, options) as (processes, directory):
        while len(segments := sorted(Path(directory, "0", "log").glob("*.log"))) < 1610:
            bench("send", "--topic=large", "--body-bytes=60000", "--concurrency=1", "--connections=1", "--seconds=2")
        subprocess.run([RAFTMQ, "cluster", "snapshot", f"--admin=127.0.0.1:{BESIDE + 2}"], check=True)
        processes[0].terminate()
        processes[0].wait()
        # Startup does not read sealed segments, so they can be extended to the normal size as sparse files.
        for segment in segments[:-10]:
            os.truncate(segment, 64 << 20)
        seconds = restart(processes, directory, options)
        yield {"what": "startup with 100 GiB of log", "seconds": seconds, "target": 2}


def replaced_node():
    """Measures the time to replace a node while the group is saturated with sends."""
    with brokers(BESIDE, 3, []) as (processes, directory):
        bench("send", "--topic=large", "--body-bytes=100000", "--concurrency=32", "--seconds=20")
        processes.append(subprocess.Popen(
            [RAFTMQ, "bench", "send", f"--endpoint=127.0.0.1:{BESIDE}", "--topic=load", "--seconds=900"],
            stdout=subprocess.DEVNULL,
        ))
        processes.append(start(directory, BESIDE, 3, 4, []))
        wait_until_ready(BESIDE + 33, "/livez")
        begin = time.monotonic()
        replace = [RAFTMQ, "cluster", "replace-node", "3", "4", "--execute"]
        subprocess.run([*replace, f"--admin=127.0.0.1:{BESIDE + 2}"], check=True, timeout=900)
        if processes[3].poll() is not None:
            raise subprocess.SubprocessError("the load ended before the node was replaced")
        yield {"what": "node replacement under full load", "seconds": time.monotonic() - begin}


def readable(name):
    return re.sub(r"\d{4,}", lambda number: f"{int(number[0]):,}", name)


def backlog_rate(lines, verb):
    """Returns the median rate in messages per second, or 0 if it was not measured."""
    rates = [row["messages_per_s"] for row in lines if row.get("bench") == verb]
    return statistics.median(rates) if rates else 0


def missed(lines):
    """Yields a message for each target that was missed."""
    for row in lines:
        if "beside" in row:
            if row["rate_ratio"] < 0.85:
                yield f"send rate below 85 % of the baseline with {row['beside']}"
            if row["p99_ratio"] > 2:
                yield f"p99 above twice the baseline with {row['beside']}"
            if row["errors"] or row["slow_applies"]:
                yield f"{row['errors']} failed sends and {row['slow_applies']} slow applies with {row['beside']}"
        if row.get("seconds", 0) > row.get("target", float("inf")):
            yield f"{row['what']} takes more than {row['target']} s"
    if backlog_rate(lines, "receive") < backlog_rate(lines, "send"):
        yield "a backlog is received more slowly than it was sent"


def tables(lines):
    yield "| background load | sends/s | relative to baseline | p99 ms | p99 ratio to baseline | slow applies | CPU cores when idle |"
    yield "|---|---|---|---|---|---|---|"
    for row in lines:
        if "beside" in row:
            done = f" ({row['meanwhile_per_s']:,.0f} per second)" if row["meanwhile_per_s"] else ""
            yield (
                f"| {readable(row['beside'])}{done} | {row['messages_per_s']:,.0f} | {100 * row['rate_ratio']:.0f} % "
                f"| {row['p99_us'] / 1000:.1f} | {row['p99_ratio']:.1f} | {row['slow_applies']} "
                f"| {row['idle_processors']:.2f} |"
            )
    yield "\n| broker memory per item | bytes | measured with |\n|---|---|---|"
    for row in lines:
        if "each" in row:
            yield f"| {row['each']} | {row['bytes']:,} | {row['count']:,} |"
    yield "\n| backlog, in batches of 32 messages | messages/s |\n|---|---|"
    for verb, name in [("send", "sent"), ("receive", "received and acknowledged")]:
        if rate := backlog_rate(lines, verb):
            yield f"| {name} | {rate:,.0f} |"
    yield "\n| operation | seconds |\n|---|---|"
    for row in lines:
        if "what" in row:
            yield f"| {readable(row['what'])} | {row['seconds']:.1f} |"


def main():
    known = [*" ".join(ROWS).split(), *SEPARATE_ROWS]
    wanted = set(sys.argv[1:]) or set(known) - {"move-limited"}
    if unknown := wanted.difference(known):
        sys.exit(f"unknown rows: {' '.join(unknown)}; expected any of: {' '.join(known)}")
    lines = []
    failures = []
    for rows in [*ROWS, *SEPARATE_ROWS]:
        if wanted.isdisjoint(rows.split()):
            continue
        try:
            if rows in SEPARATE_ROWS:
                failures.extend(SEPARATE_ROWS[rows]())
            else:
                by_itself = {"large-log": large_log, "replaced-node": replaced_node}.get(rows)
                lines.extend(by_itself() if by_itself else measure(rows))
        except (subprocess.SubprocessError, Timeout) as error:
            failures.append(f"{rows}: {error}")
    if lines:
        print("", *tables(lines), sep="\n")
    failures.extend(missed(lines))
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
