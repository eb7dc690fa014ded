#!/usr/bin/env python3
"""Checks the queries of the dashboards and of alerts.yml.

    queries.py sources REPOSITORY   checks that every queried metric occurs in the source code, that the panels follow
                                    the conventions, and that every alert has a runbook_url, a section in
                                    docs/runbooks, a firing test and a non-firing test
    queries.py run DIRECTORY URL    runs every query on the Prometheus server at URL, over real series
    queries.py failover DIRECTORY URL
                                    checks what the panels show after the leader, node 2, has been killed
    queries.py down DIRECTORY URL   checks that the stat panels show a failure after all brokers have stopped
"""

import json
import pathlib
import re
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

# Metrics that have no series until a rare event occurs, each with that event. They are only checked against the source
# code.
RARE = {
    "raftmq_accept_errors_total": "file descriptor exhaustion",
    "raftmq_certificate_expiry_seconds": "certificates loaded from files",
    "raftmq_connections_rejected_total": "a malformed connection, or too many connections",
    "raftmq_inflight_limit_reached_total": "a consumer that never acknowledges",
    "raftmq_problem": "a problem",
    "raftmq_requests_rejected_total": "exceeding the concurrency limit or the send rate limit",
    "raftmq_standby_lag_entries": "a standby site",
    "raftmq_standby_lag_seconds": "a standby site",
    "raftmq_state_lock_seconds": "a state lock that is held for 1 ms",
    "raftmq_tier_failures_total": "an object store that fails",
    "raftmq_transactions_expired_total": "a transaction that stays unresolved for minutes",
    "rocketmq_commit_messages_total": "a transaction",
    "rocketmq_rollback_messages_total": "a transaction",
    "rocketmq_send_to_dlq_messages_total": "a message that exhausted its delivery attempts",
}
# The suffixes that Prometheus appends to a histogram's name.
SUFFIXES = ("_bucket", "_sum", "_count")
METRIC = re.compile(r"\b((?:raftmq|rocketmq|process)_[a-z0-9_]+)")
# A value for each dashboard variable that check.sh produces series for.
VARIABLES = {"cluster": "DefaultCluster", "broker_group": "broker-a", "job": "raftmq", "topic": ".*", "consumer_group": "bench"}
# The value of a stat panel for a broker group that is down.
DOWN = "-1"
# The lag that check.sh leaves for the consumer group of the KEDA query.
SCALER_LAG = "4"


def dashboards(directory):
    for path in sorted((directory / "dashboards").glob("*.json")):
        yield path.stem, json.loads(path.read_text())


def panels(directory):
    for name, dashboard in dashboards(directory):
        for panel in dashboard["panels"]:
            yield f"{name}: panel {panel['title']!r}", panel


def dashboard_queries(directory):
    for where, panel in panels(directory):
        for target in panel["targets"]:
            yield where, target["expr"]


def broker_group_stats(directory):
    """Yields the stat panels that have a value for each broker group, even if it is down."""
    for where, panel in panels(directory):
        if panel["type"] == "stat" and "last_over_time" in panel["targets"][0]["expr"]:
            yield where, panel


def alert_queries(directory):
    """Yields the rule expressions. Parses by indentation, because the standard library has no YAML parser."""
    name = None
    lines = (directory / "alerts.yml").read_text().splitlines()
    for number, line in enumerate(lines):
        if match := re.match(r"\s*- (?:alert|record): ([\w:]+)", line):
            name = match[1]
        elif match := re.match(r"(\s*)expr: (.*)", line):
            text = match[2]
            if text == "|":
                block = []
                for following in lines[number + 1:]:
                    if len(following) - len(following.lstrip()) <= len(match[1]):
                        break
                    block.append(following)
                text = "\n".join(block)
            yield f"alert {name}", text


def scaler_query(path):
    """Returns the KEDA query, which is the YAML block after the key or anchor `query`."""
    block = re.search(r"query:? \|\n(( +).*\n(?:\2.*\n)*)", path.read_text())[1]
    return " ".join(block.split())


def metrics(query):
    return set(METRIC.findall(query))


def base(metric):
    """Returns the metric name without its histogram suffix, as it appears in the source code."""
    for suffix in SUFFIXES:
        if metric.endswith(suffix):
            return metric.removesuffix(suffix)
    return metric


def check_sources(repository):
    text = "".join(
        path.read_text()
        for crate in ("broker", "raft-store", "namesrv", "transport")
        for path in sorted((repository / crate).glob("**/src/**/*.rs"))
    )
    known = set(re.findall(r'"((?:raftmq|rocketmq)_[a-z0-9_]+)"', text))
    wrong = []
    directory = repository / "grafana"
    for where, query in [*dashboard_queries(directory), *alert_queries(directory)]:
        if re.search(r'\bnode\s*!?=\s*""', query):
            wrong.append(f"{where}: the label node does not identify a broker, because a scrape job can add it to a name server")
        for metric in metrics(query):
            # A library defines the process metrics.
            if not metric.startswith("process_") and metric not in known and base(metric) not in known:
                wrong.append(f"{where}: metric {metric} is not in the source code")
    for metric in RARE.keys() - known:
        wrong.append(f"queries.py: metric {metric} is not in the source code")
    if scaler_query(repository / "docs/guides/monitor.md") != scaler_query(directory / "scaler_test.yml"):
        wrong.append("scaler_test.yml: the query differs from that in docs/guides/monitor.md")
    return wrong + check_dashboards(directory) + check_alerts(repository)


def check_dashboards(directory):
    wrong = []
    for name, dashboard in dashboards(directory):
        defined = {variable["name"] for variable in dashboard["templating"]["list"]}
        used = set(re.findall(r"\$\{?([a-z]\w*)", json.dumps(dashboard["panels"])))
        if used != defined:
            wrong.append(f"{name}: the variables {sorted(used ^ defined)} are undefined or unused")
    for where, panel in panels(directory):
        # With a range query, a stat panel would keep the last value of a node that is down.
        if panel["type"] == "stat" and not all(target.get("instant") for target in panel["targets"]):
            wrong.append(f"{where}: a stat panel must use instant queries")
        # Grafana extends the axis of a series that is always 0 to 100, which is 10,000% for a ratio.
        if panel["type"] == "timeseries" and "axisSoftMax" not in panel["fieldConfig"]["defaults"]["custom"]:
            wrong.append(f"{where}: a time series needs axisSoftMax")
        for target in panel["targets"]:
            if "{{instance}}" in target["legendFormat"] and "raftmq_namesrv_" not in target["expr"]:
                wrong.append(f"{where}: a legend must identify a broker by the label node")
    for where, panel in broker_group_stats(directory):
        mappings = panel["fieldConfig"]["defaults"].get("mappings", [])
        if not any(mapping["options"].get(DOWN, {}).get("color") == "red" for mapping in mappings):
            wrong.append(f"{where}: the value {DOWN} must be mapped to a red text")
    return wrong


def check_alerts(repository):
    wrong = []
    rules = (repository / "grafana/alerts.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)", rules)
    tests = (repository / "grafana/alerts_test.yml").read_text()
    sections = {}
    urls = {}
    for page in (repository / "docs/runbooks").glob("*.md"):
        for name, text in re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", page.read_text(), re.DOTALL | re.MULTILINE):
            sections[name] = text
            urls[name] = f"docs/runbooks/{page.name}#{name.lower()}"
    # These alerts link to the runbook of the problem's kind.
    forwarding = re.findall(r"- alert: (\w+)\n\s+expr: raftmq:problem", rules)
    for alert in alerts:
        if alert not in forwarding and f"runbook_url: {urls.get(alert)}\n" not in rules:
            wrong.append(f"alerts.yml: no runbook_url for {alert}")
        if alert not in forwarding and "\nraftmq " not in sections.get(alert, ""):
            wrong.append(f"docs/runbooks: no section with a raftmq command for {alert}")
        if f"alertname: {alert}, exp_alerts: []" not in tests:
            wrong.append(f"alerts_test.yml: no non-firing test for {alert}")
        if not re.search(rf"alertname: {alert}\n\s+exp_alerts:\n\s+- exp_labels", tests):
            wrong.append(f"alerts_test.yml: no firing test for {alert}")
    for section in sections.keys() - set(alerts):
        if section.startswith("Raftmq"):
            wrong.append(f"docs/runbooks: section for unknown alert {section}")
    return wrong


def ask(url, path, **parameters):
    with urllib.request.urlopen(f"{url}{path}?{urllib.parse.urlencode(parameters)}") as answer:
        return json.load(answer)["data"]


def evaluate(url, query, **overrides):
    for name, value in {"__rate_interval": "10s", **VARIABLES, **overrides}.items():
        query = query.replace(f"${name}", value)
    return ask(url, "/api/v1/query", query=query)["result"]


def unknown_labels(url, query):
    """Returns the labels that the query groups or joins by, but that none of its series has."""
    known = set(re.findall(r'"(\w+)", "\$1"', query))
    for metric in metrics(query):
        known |= set(ask(url, "/api/v1/labels", **{"match[]": metric}))
    used = re.findall(r"\w+", " ".join(re.findall(r"\b(?:by|on) \((.*?)\)", query)))
    return sorted(set(used) - known)


def values_by_legend(url, panel):
    """Returns the current values of a panel, by the text of their legends."""
    values = {}
    for target in panel["targets"]:
        legend = target["legendFormat"].replace("{{", "{").replace("}}", "}")
        for series in evaluate(url, target["expr"]):
            values[legend.format_map(series["metric"])] = series["value"][1]
    return values


def check_failover(directory, url):
    wrong = []
    by_title = {panel["title"]: panel for _, panel in panels(directory)}
    for title, expected in {"Nodes down": "1", "Nodes up": "2", "Failure tolerance": "0"}.items():
        values = values_by_legend(url, by_title[title])
        if values != {"broker-a": expected}:
            wrong.append(f"panel {title!r}: shows {values} after a failover")
    # The new leader does not know the position of the old one.
    lags = values_by_legend(url, by_title["Follower lag"])
    if list(lags) not in (["broker-a-1"], ["broker-a-3"]):
        wrong.append(f"panel 'Follower lag': shows {lags} after a failover")
    return wrong


def check_down(directory, url):
    wrong = []
    for where, panel in broker_group_stats(directory):
        values = list(values_by_legend(url, panel).values())
        if values != [DOWN]:
            wrong.append(f"{where}: shows {values} for a broker group that is down")
    return wrong


def check_run(directory, url):
    wrong = []
    count = 0
    names = set(ask(url, "/api/v1/label/__name__/values"))
    queries, alerts = list(dashboard_queries(directory)), list(alert_queries(directory))
    for where, panel in broker_group_stats(directory):
        if DOWN in values_by_legend(url, panel).values():
            wrong.append(f"{where}: shows a healthy broker group as down")
    for where, query in queries + alerts:
        count += 1
        rare = {metric for metric in metrics(query) if base(metric) in RARE}
        for metric in sorted(metrics(query) - rare - names):
            wrong.append(f"{where}: {metric} has no series")
        try:
            result = evaluate(url, query)
        except urllib.error.HTTPError as error:
            wrong.append(f"{where}: {json.load(error)['error']}\n    {query}")
            continue
        if not rare and (labels := unknown_labels(url, query)):
            wrong.append(f"{where}: no series has the labels {labels}")
        # A query that ends with a comparison hides the series of events that have not occurred.
        if "panel" in where and not rare and not result and not re.search(r"\) > 0\)?$", query):
            wrong.append(f"{where}: empty\n    {query}")
        for variable in ("cluster", "broker_group", "topic", "consumer_group", "job"):
            if f"${variable}" in query and evaluate(url, query, **{variable: "unknown"}):
                wrong.append(f"{where}: ignores the variable {variable}")
    lags = [series["value"][1] for series in evaluate(url, scaler_query(directory / "scaler_test.yml"))]
    if lags != [SCALER_LAG]:
        wrong.append(f"KEDA query: shows {lags} for a lag of {SCALER_LAG}")
    # Also checks the results of Prometheus's own rule evaluation.
    for group in ask(url, "/api/v1/rules")["groups"]:
        for rule in group["rules"]:
            if rule["health"] == "err":
                wrong.append(f"alert {rule['name']}: {rule['lastError']}")
            if rule.get("state") == "firing":
                wrong.append(f"alert {rule['name']} fires on a healthy cluster: {rule['alerts']}")
    if not alerts or not queries:
        wrong.append("no queries were found")
    print(f"ran {count} queries: {len(queries)} from panels and {len(alerts)} from alerts")
    return wrong


def main():
    what, *arguments = sys.argv[1:]
    if what == "sources":
        wrong = check_sources(pathlib.Path(arguments[0]))
    else:
        # On a slow machine, series take longer to appear and to disappear.
        deadline = time.monotonic() + 60
        while True:
            wrong = {"run": check_run, "failover": check_failover, "down": check_down}[what](pathlib.Path(arguments[0]), arguments[1])
            is_early = any(re.search("has no series|: empty\n|: shows ", text) for text in wrong)
            if not is_early or time.monotonic() > deadline:
                break
            time.sleep(1)
    for text in wrong:
        print(text, file=sys.stderr)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
