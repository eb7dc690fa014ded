#!/usr/bin/env python3
"""Renders and checks the chart with $HELM: check_chart.py check|write DIRECTORY

Checks that invalid values are rejected, and that adding a broker group restarts no existing pod. The rendered profiles
are written to DIRECTORY. `check` compares deploy/kubernetes/ with the rendered chart, and `write` regenerates it.
"""

import json
import os
import pathlib
import re
import subprocess
import sys

import yaml

HERE = pathlib.Path(__file__).parent
# A helm binary built by `go install` has no default Kubernetes version.
RENDER = [os.environ["HELM"], "template", "raftmq", HERE / "helm", "--namespace=raftmq", "--kube-version=1.28.0"]
DEV = HERE / "helm/profiles/dev.yaml"
# The part of the schema validation error that all Helm versions have in common.
SCHEMA = "the specifications of the schema"
WRONG = [
    ({"broker": {"nodes": 2}}, SCHEMA),
    ({"broker": {"node": 3}}, SCHEMA),
    ({"broker": {"env": {"RAFTMQ_RETENTION_MS": 3600000}}}, SCHEMA),
    ({"broker": {"env": {"RAFTMQ_NODE_ID": "1"}}}, "env must not set RAFTMQ_NODE_ID"),
    ({"groups": {"broker-1": {}}}, "invalid group name broker-1"),
    ({"groups": {"broker-" + 52 * "x": {}}}, "choose a shorter name"),
    ({"spread": "zone"}, SCHEMA),
    ({"security": {"tls": False}}, "security.users requires security.tls"),
    ({"external": {"access": "nodePorts"}}, "external.access requires external.domain"),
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
            sys.exit(f"{plain} differs from the rendered chart; run {HERE}/check.sh write")

    one = objects(render("--show-only=templates/broker.yaml"))
    two = objects(render("--show-only=templates/broker.yaml", "--set=groups.broker-b.nodes=3"))
    changed = [name for name, found in one.items() if two.get(name) != found]
    if changed or len(two) != 2 * len(one):
        sys.exit(f"adding a second group changes {changed}")

    probe = one["StatefulSet", "raftmq-broker"]["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
    if probe["periodSeconds"] * probe["failureThreshold"] < 7 * 86400:
        sys.exit("the startup probe would kill a broker that is still copying data from a peer")

    if any(kind == "Deployment" for kind, _ in objects((directory / "prod.yaml").read_text())):
        sys.exit("an upgrade would restart all name servers at once; put them in one StatefulSet")

    check_security({file.stem: objects(file.read_text()) for file in directory.iterdir()})

    in_zones = objects((directory / "prod-zones.yaml").read_text())["StatefulSet", "raftmq-broker"]
    if in_zones["spec"]["template"]["spec"]["topologySpreadConstraints"][0].get("minDomains") != 3:
        sys.exit("with prod-zones.yaml, a two-zone cluster would put a quorum of the nodes in one zone")

    for values, expected in WRONG:
        refused = run("--values=-", input=json.dumps(values))
        if refused.returncode == 0 or expected not in refused.stderr:
            sys.exit(f"{values} was not rejected with {expected!r}: {refused.stderr}")


def check_security(rendered):
    """`rendered` has the objects of each profile and of each kind of external access."""

    def pod(values, name):
        return rendered[values]["StatefulSet", name]["spec"]["template"]["spec"]

    def secret(values):
        (source,) = pod(values, "raftmq-namesrv")["volumes"][0]["projected"]["sources"]
        return source["secret"]

    def sources(values, name, port):
        rules = rendered[values]["NetworkPolicy", name]["spec"]["ingress"]
        (rule,) = (rule for rule in rules if {"port": port} in rule["ports"])
        return rule.get("from")

    if {item["key"] for item in secret("prod").get("items", [])} != {"ca.crt", "namesrv.crt", "namesrv.key"}:
        sys.exit("name servers must mount only the CA certificate and their own certificate and key")
    for name, role in ((secret("nodePorts")["name"], "raftmq-namesrv"), ("raftmq-certificate", "raftmq-broker")):
        if {"raftmq-broker", "raftmq-namesrv"} & set(rendered["nodePorts"]["Certificate", name]["spec"]["dnsNames"]) != {role}:
            sys.exit(f"{name} must have the role {role} and no other")

    no_name_server = {"key": "app.kubernetes.io/component", "operator": "NotIn", "values": ["namesrv"]}
    for port in ("peer", "admin"):
        if any(no_name_server not in it["podSelector"].get("matchExpressions", []) for it in sources("prod", "raftmq-broker", port)):
            sys.exit(f"name servers must not reach the {port} port")

    for profile in ("prod", "prod-zones"):
        for name in ("raftmq-broker", "raftmq-namesrv"):
            if {"name": "RAFTMQ_PLAINTEXT", "value": "nobody"} not in pod(profile, name)["containers"][0]["env"]:
                sys.exit(f"with {profile}.yaml, {name} must require TLS")
            if not sources(profile, name, "http"):
                sys.exit(f"with {profile}.yaml, the metrics port of {name} must be restricted")

    for access, policy in (("loadBalancers", "Local"), ("oneLoadBalancer", "Local"), ("nodePorts", None)):
        external = (it for (_, name), it in rendered[access].items() if name.endswith("-external"))
        if {it["spec"].get("externalTrafficPolicy") for it in external} != {policy}:
            sys.exit(f"with {access}, the externalTrafficPolicy of all external Services must be {policy}")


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
    """Removes Helm's "# Source:" lines, and moves the file's header comment, which Helm prints last, to the top."""
    parts = [part.strip() + "\n" for part in re.split("^---\n# Source: .*\n", rendered, flags=re.MULTILINE)]
    return "---\n".join(sorted(filter(str.strip, parts), key=lambda part: yaml.safe_load(part) is not None))


if __name__ == "__main__":
    main()
