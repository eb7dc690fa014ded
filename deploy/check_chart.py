#!/usr/bin/env python3
"""Renders the chart with $HELM: check_chart.py check|write DIRECTORY

Makes sure that wrong values are refused, and that a new group restarts nobody. DIRECTORY gets what each profile renders.
`write` also makes deploy/kubernetes/ anew, which `check` compares.
"""

import json
import os
import pathlib
import re
import subprocess
import sys

import yaml

HERE = pathlib.Path(__file__).parent
# `go install` makes a helm that does not know for which Kubernetes it is.
RENDER = [os.environ["HELM"], "template", "raftmq", HERE / "helm", "--namespace=raftmq", "--kube-version=1.28.0"]
DEV = HERE / "helm/profiles/dev.yaml"
# What the refusal says. Each version of helm words differently what the schema refuses.
SCHEMA = "the specifications of the schema"
WRONG = [
    ({"broker": {"nodes": 2}}, SCHEMA),
    ({"broker": {"node": 3}}, SCHEMA),
    ({"broker": {"env": {"RAFTMQ_RETENTION_MS": 3600000}}}, SCHEMA),
    ({"broker": {"env": {"RAFTMQ_NODE_ID": "1"}}}, "env has RAFTMQ_NODE_ID"),
    ({"groups": {"broker-1": {}}}, "the name of a group is broker- and letters"),
    ({"groups": {"broker-" + 52 * "x": {}}}, "choose a shorter name"),
    ({"spread": "zone"}, SCHEMA),
    ({"security": {"tls": False}}, "security.users needs security.tls"),
    ({"external": {"access": "nodePorts"}}, "external.access needs external.domain"),
    ({"external": {"access": "nodePorts", "domain": "a"}, "groups": {"broker-b": {}}}, "have the same node ports"),
]


def main():
    what, directory = sys.argv[1], pathlib.Path(sys.argv[2])
    for profile in (HERE / "helm/profiles").iterdir():
        (directory / profile.name).write_text(render(f"--values={profile}"))

    for access in ("loadBalancers", "oneLoadBalancer", "nodePorts"):
        rendered = render(f"--set=external.access={access},external.domain=mq.example.com,security.issuer.name=ca")
        (directory / f"{access}.yaml").write_text(rendered)

    for plain in (HERE / "kubernetes").iterdir():
        rendered = render(f"--values={DEV}", f"--show-only=templates/{plain.name}")
        if what == "write":
            plain.write_text(without_sources(rendered))
        elif objects(plain.read_text()) != objects(rendered):
            sys.exit(f"{plain} is not what the chart renders: run {HERE}/check.sh write")

    one = objects(render("--show-only=templates/broker.yaml"))
    two = objects(render("--show-only=templates/broker.yaml", "--set=groups.broker-b.nodes=3"))
    changed = [name for name, found in one.items() if two.get(name) != found]
    if changed or len(two) != 2 * len(one):
        sys.exit(f"a second group changes {changed}")

    probe = one["StatefulSet", "raftmq-broker"]["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
    if probe["periodSeconds"] * probe["failureThreshold"] < 7 * 86400:
        sys.exit("the startup probe ends a broker that is still copying its data from another one")

    if any(kind == "Deployment" for kind, _ in objects((directory / "prod.yaml").read_text())):
        sys.exit("an upgrade restarts name servers at once: they belong in one StatefulSet")

    for name in ("prod.yaml", "nodePorts.yaml"):  # With own certificates, and with those of cert-manager.
        pod = objects((directory / name).read_text())["StatefulSet", "raftmq-namesrv"]["spec"]["template"]["spec"]
        if "items" not in pod["volumes"][0]["projected"]["sources"][0]["secret"] or "first-user" in json.dumps(pod):
            sys.exit("name servers get the secret key of the first user")

    in_zones = objects((directory / "prod-zones.yaml").read_text())["StatefulSet", "raftmq-broker"]
    if in_zones["spec"]["template"]["spec"]["topologySpreadConstraints"][0].get("minDomains") != 3:
        sys.exit("with prod-zones.yaml, one of two zones gets a majority of the nodes")

    for values, expected in WRONG:
        refused = run("--values=-", input=json.dumps(values))
        if refused.returncode == 0 or expected not in refused.stderr:
            sys.exit(f"{values} is not refused with {expected!r}: {refused.stderr}")


def run(*options, **more):
    return subprocess.run([*RENDER, *options], capture_output=True, text=True, **more)


def render(*options):
    rendered = run(*options)
    if rendered.returncode != 0:
        sys.exit(rendered.stderr)
    return rendered.stdout


def objects(text):
    found = filter(None, yaml.safe_load_all(text))
    return {(it["kind"], it["metadata"]["name"]): it for it in found}


def without_sources(rendered):
    """The files of a chart as one writes them: Helm names the template before each object, and puts its head last."""
    parts = [part.strip() + "\n" for part in re.split("^---\n# Source: .*\n", rendered, flags=re.MULTILINE)]
    return "---\n".join(sorted(filter(str.strip, parts), key=lambda part: yaml.safe_load(part) is not None))


if __name__ == "__main__":
    main()
