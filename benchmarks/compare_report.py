"""Converts the results of compare.py to Markdown tables."""

import statistics

# The heading of each field, and its divisor.
COLUMNS = {
    "start_s": ("start s", 1),
    "messages_per_s": ("messages/s", 1),
    "peak_per_s": ("the peak's messages/s", 1),
    "p50_us": ("p50 ms", 1000),
    "p99_us": ("p99 ms", 1000),
    "waiting": ("waiting", 1),
    "bytes_per_pull": ("bytes per pull", 1),
    "wake_us": ("delivery ms", 1000),
    "cores": ("server cores", 1),
    "server_cpu_us": ("server µs", 1),
    "node_cpu_us": ("busiest node µs", 1),
    "thread_cpu_us": ("busiest thread µs", 1),
    "client_cpu_us": ("client µs", 1),
    "peer_bytes": ("bytes between nodes", 1),
    "written_bytes": ("bytes written", 1),
    "memory_mib": ("largest node MiB", 1),
}
# A median would hide a problem in one round, so these fields are summed.
COUNTS = {"errors": "failed sends", "unserved": "unserved", "rejected": "rejected", "expired": "expired", "lost": "lost"}
LEGEND = (
    "Values are medians, and the counts of problems are sums. Parentheses show the ratio to the first row of the same cell and protocol.\n"
    "CPU times and bytes are per message. Bytes written are those of one node."
)


def number(value):
    """Formats a measurement with about three significant digits."""
    decimals = 0 if value >= 100 else 1 if value >= 10 else 2
    return f"{value:,.{decimals}f}"


def describe(result):
    values = [f"{heading} {number(result[field] / divisor)}" for field, (heading, divisor) in COLUMNS.items() if field in result]
    problems = [f"{heading} {result[field]:,}" for field, heading in COUNTS.items() if result.get(field)]
    return ", ".join(values + problems)


def group_by(results, key):
    groups = {}
    for result in results:
        groups.setdefault(key(result), []).append(result)
    return groups


def median(rounds, field):
    values = [result[field] for result in rounds if field in result]
    return statistics.median(values) if values else None


def entry(field, rounds, baseline):
    if field in COUNTS:
        return f"{sum(result[field] for result in rounds):,}"
    if (value := median(rounds, field)) is None:
        return "–"
    text = number(value / COLUMNS[field][1])
    if rounds is not baseline and (first := median(baseline, field)):
        text += f" ({value / first:.2f})"
    return text


def table(results):
    fields = [field for field in [*COLUMNS, *COUNTS] if any(field in result for result in results)]
    headings = [COUNTS.get(field) or COLUMNS[field][0] for field in fields]
    lines = [f"| cell | protocol | system | {' | '.join(headings)} |", "|---|---|---|" + "--:|" * len(fields)]
    for (cell, protocol), comparable in group_by(results, lambda it: (it["cell"], it["protocol"])).items():
        systems = group_by(comparable, lambda it: it["system"])
        baseline = next(iter(systems.values()))
        for system, rounds in systems.items():
            entries = [entry(field, rounds, baseline) for field in fields]
            lines.append(f"| {cell} | {protocol} | {system} | {' | '.join(entries)} |")
    return "\n".join(lines)


def report(results):
    """Returns one table for each kind of cell. Cells of one kind count the same problems, and all or none have a peak."""
    kinds = group_by(results, lambda result: frozenset({*COUNTS, "peak_per_s"} & result.keys()))
    return "\n\n".join([*map(table, kinds.values()), LEGEND])
