#!/usr/bin/env python3
"""Renders and checks the assembled chart $CHART with $HELM: check_chart.py check|write DIRECTORY

Checks that invalid values are rejected, that each option takes effect, and that changing the topology restarts no
remaining pod. The rendered profiles are written to DIRECTORY. `check` compares deploy/kubernetes/ with the rendered
chart, and `write` regenerates it.
"""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tomllib

import yaml

HERE = pathlib.Path(__file__).parent
# A helm binary built by `go install` has no default Kubernetes version.
RENDER = [os.environ["HELM"], "template", "--namespace=raftmq", "--kube-version=1.28.0"]
DEV = HERE / "helm/profiles/dev.yaml"
# The part of the schema validation error that all Helm versions have in common.
SCHEMA = "the specifications of the schema"
COMPONENT = "app.kubernetes.io/component"
ISSUER = "security.issuer.name=ca,security.ca.configMap=trusted"
SITES = {
    "sites": {
        "main": {"domain": "main.example.com", "firstNodeId": 1},
        "west": {"domain": "west.example.com", "firstNodeId": 11, "nodes": 1, "loadBalancers": {"example.com/internal": "true"}},
    },
    "networkPolicy": {"sites": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]},
}
WRONG = [
    ({"broker": {"nodes": 2}}, SCHEMA),
    ({"broker": {"node": 3}}, SCHEMA),
    ({"broker": {"env": {"RAFTMQ_RETENTION": 3600000}}}, SCHEMA),
    ({"broker": {"env": {"RAFTMQ_NODE_ID": "1"}}}, "env must not set RAFTMQ_NODE_ID"),
    ({"brokerGroups": {"broker-1": {}}}, "invalid broker group name broker-1"),
    ({"brokerGroups": {"broker-" + 52 * "x": {}}}, "choose a shorter name"),
    ({"brokerGroups": {"broker-a": {"retire": True}}}, "that does not retire"),
    ({"definitions": {"file": "[broker_groups.broker-a]"}}, "set brokerGroups instead"),
    ({"spread": "zone"}, SCHEMA),
    ({"security": {"tls": False}}, "security.users requires security.tls"),
    ({"security": {"issuer": {"name": "ca"}}}, "set security.ca.configMap=raftmq-ca"),
    ({"security": {"issuer": {"name": "ca"}, "ca": None}}, "set security.ca.configMap=raftmq-ca"),
    ({"security": {"issuer": {"name": "ca"}, "ca": {"secret": "raftmq-certificate", "key": "ca.crt"}}}, "cert-manager writes that key"),
    ({"security": {"ca": {"secret": "intermediate", "key": "tls.crt"}}}, "cert-manager writes that key"),
    ({"security": {"ca": {"configMap": "a", "secret": "b"}}}, "not both"),
    ({"security": {"ca": {"configMap": "a", "key": "a/b"}}}, SCHEMA),
    ({"security": {"ca": {"configMap": "a"}}, "backup": {"enabled": True, "location": "/tmp/backups"}}, "is not on a volume"),
    ({"external": {"access": "nodePorts"}}, "external.access requires external.domain"),
    ({"external": {"access": "nodePorts", "domain": "a"}, "brokerGroups": {"broker-b": {}}}, "have the same node ports"),
    ({"broker": {"storage": {"size": "10"}}}, SCHEMA),
    ({"namesrv": {"env": {"RAFTMQ_ALLOW_PLAINTEXT": "all"}}}, "use the values under security"),
    ({"broker": {"env": {"RAFTMQ_ALLOW_ANONYMOUS": "true"}}}, "use the values under security"),
    ({"broker": {"env": {"RAFTMQ_METRICS_TOKEN": "x"}}}, "use monitoring.existingSecret"),
    ({"monitoring": {"podMonitor": True}}, "set monitoring.existingSecret"),
    ({"commonLabels": {"app.kubernetes.io/name": "x"}}, "is set by the chart"),
    ({"namesrv": {"podTemplate": {"metadata": {"labels": {COMPONENT: "x"}}}}}, "is set by the chart"),
    ({"broker": {"podTemplate": {"nodeSelector": {}}}}, SCHEMA),
    ({"definitions": {"file": "definitions.toml"}}, "use --set-file"),
    ({"definitions": {"file": "[topics.t]", "existingConfigMap": "x"}}, "not both"),
    ({"backup": {"enabled": True}}, "is not on a volume"),
    ({"backup": {"enabled": True, "existingClaim": "x", "location": "/backups2"}}, "is not on a volume"),
    ({"ingress": {"enabled": True}}, "requires ingress.host"),
    ({"ingress": {"enabled": True, "host": "a"}, "security": {"users": False}}, "requires security.users"),
    ({"ingress": {"enabled": True, "host": "a"}, "networkPolicy": {"metrics": [{}]}}, "would block the ingress"),
    ({"broker": {"env": {"RAFTMQ_SITE": "west"}}}, "env must not set RAFTMQ_SITE"),
    ({**SITES, "site": "east"}, "set site to one of main, west"),
    ({**SITES, "sites": {"main": {"domain": "a"}}}, SCHEMA),
    ({**SITES, "sites": {"main": {"domain": "a", "firstNodeId": 4}}}, SCHEMA),
    ({**SITES, "sites": {**SITES["sites"], "east": {"domain": "a", "firstNodeId": 11}}}, "have the same firstNodeId 11"),
    ({**SITES, "sites": {**SITES["sites"], "east": {"domain": "main.example.com", "firstNodeId": 21}}}, "have the same domain"),
    ({**SITES, "networkPolicy": {}}, "would block the other sites"),
    ({**SITES, "brokerGroups": {"broker-b": {"retire": True}}}, "retire does not work with sites"),
    ({**SITES, "site": "west", "security": {"tls": False, "users": False}}, "expose the peer and admin ports"),
    ({**SITES, "site": "west", "security": {"allowPlaintext": "all"}}, "expose the peer and admin ports"),
    ({**SITES, "site": "west", "external": {"access": "nodePorts", "domain": "a"}}, "needs another external.access"),
]
ENV = {"RUST_LOG": "debug", "KEY": {"secretKeyRef": {"name": "keys", "key": "key"}}}
POD_FIELDS = {
    "imagePullSecrets": [{"name": "registry"}],
    "tolerations": [{"key": "mq", "operator": "Exists"}],
    "initContainers": [{"name": "agent", "image": "agent", "restartPolicy": "Always"}],
}
NODE_AFFINITY = {
    "requiredDuringSchedulingIgnoredDuringExecution": {
        "nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Exists"}]}]
    }
}
VOLUME, MOUNT = {"name": "extra", "emptyDir": {}}, {"name": "extra", "mountPath": "/extra"}


def extras(container):
    containers = [{"name": container, "volumeMounts": [MOUNT]}, {"name": "sidecar", "image": "sidecar"}]
    spec = {**POD_FIELDS, "affinity": {"nodeAffinity": NODE_AFFINITY}, "volumes": [VOLUME], "containers": containers}
    return {"env": ENV, "podTemplate": {"metadata": {"annotations": {"example.com/team": "mq"}}, "spec": spec}}


CONTROLLER = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "ingress"}}}
# Used together with prod.yaml.
ALL_OPTIONS = {
    "enabled": True,
    "global": {"imageRegistry": "registry.example.com:5000"},
    "image": {"repository": "other.example.com/mq/raftmq", "tag": "1.2.3", "pullPolicy": "Always"},
    "commonLabels": {"team": "mq"},
    "extraObjects": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "{{ .Release.Name }}-extra"}}],
    "brokerGroups": {
        "broker-b": {
            "storage": {"size": "1Ti"},
            "env": {"RAFTMQ_SEGMENT_SIZE": "256Mi"},
            "podTemplate": {"spec": {"containers": [{"name": "broker", "livenessProbe": {"periodSeconds": 99}}]}},
        }
    },
    "broker": extras("broker"),
    "namesrv": {"replicas": 3, **extras("namesrv")},
    "security": {"existingSecret": "certificates"},
    "objectStore": {"existingSecret": "bucket"},
    "serviceAccount": {"annotations": {"example.com/role": "bucket"}},
    "definitions": {"file": "[topics.orders]\n", "existingSecret": "users", "extraArgs": ["--execute"], **extras("apply")},
    "backup": {"enabled": True, "existingClaim": "backups", "keepLast": 7, "keepWithin": "30d", **extras("backup")},
    "ingress": {"enabled": True, "className": "nginx", "host": "mq.example.com", "tlsSecret": "console"},
    "networkPolicy": {"console": [CONTROLLER]},
    "monitoring": {"runbookUrl": "https://wiki.example.com/runbooks", "labels": {"release": "prometheus"}, "existingSecret": "scrape"},
}


def main():
    what, directory = sys.argv[1], pathlib.Path(sys.argv[2])
    for profile in (HERE / "helm/profiles").iterdir():
        (directory / profile.name).write_text(render(f"--values={profile}", "--set=monitoring.existingSecret=scrape"))

    for access in ("loadBalancers", "oneLoadBalancer", "nodePorts"):
        rendered = render(f"--set=external.access={access},external.domain=mq.example.com,{ISSUER}")
        (directory / f"{access}.yaml").write_text(rendered)

    rendered = render(f"--values={HERE}/helm/profiles/prod.yaml", "--values=-", input=json.dumps(ALL_OPTIONS))
    (directory / "all-options.yaml").write_text(rendered)
    check_options(objects(rendered))
    check_defaults(objects(render()))

    for plain in (HERE / "kubernetes").iterdir():
        rendered = render(f"--values={DEV}", f"--show-only=templates/{plain.name}")
        # Helm does not manage the objects that kubectl creates.
        rendered = re.sub(r" +(app.kubernetes.io/managed-by|helm.sh/chart): .*\n", "", rendered)
        if what == "write":
            plain.write_text(without_sources(rendered))
        elif objects(plain.read_text()) != objects(rendered):
            sys.exit(f"{plain} differs from the rendered chart; run {HERE}/check.sh write")

    one = objects(render("--show-only=templates/broker.yaml"))
    two = objects(render("--show-only=templates/broker.yaml", "--set=brokerGroups.broker-b.nodes=3"))
    changed = [name for name, found in one.items() if two.get(name) != found]
    # The broker groups share only the service account.
    if changed or len(two) != 2 * len(one) - 1:
        sys.exit(f"adding a second broker group changes {changed}")

    probe = one["StatefulSet", "raftmq-broker"]["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
    if probe["periodSeconds"] * probe["failureThreshold"] < 7 * 86400:
        sys.exit("the startup probe would kill a broker that is still copying data from a peer")

    if any(kind == "Deployment" for kind, _ in objects((directory / "prod.yaml").read_text())):
        sys.exit("an upgrade would restart all name servers at once; put them in one StatefulSet")

    check_security({file.stem: objects(file.read_text()) for file in directory.glob("*.yaml")})

    check_external(objects((directory / "nodePorts.yaml").read_text()))
    check_metrics_token()
    check_trusted_ca(directory)
    check_topology()
    check_merges()
    check_dependency(directory)
    check_sites(directory)

    in_zones = objects((directory / "prod-zones.yaml").read_text())["StatefulSet", "raftmq-broker"]
    if in_zones["spec"]["template"]["spec"]["topologySpreadConstraints"][0].get("minDomains") != 3:
        sys.exit("with prod-zones.yaml, a two-zone cluster would put a quorum of the nodes in one zone")

    preferring = objects(render("--set=brokerGroups.broker-a.leaderZone=east"))["StatefulSet", "raftmq-broker"]
    variables = preferring["spec"]["template"]["spec"]["containers"][0]["env"]
    require({"name": "RAFTMQ_LEADER_ZONE", "value": "east"} in variables, "leaderZone does not reach the brokers")

    balancer = one["Service", "raftmq-broker-clients"]["spec"]
    require("publishNotReadyAddresses" not in balancer, "the load balancer would select pods that are not ready")
    require({it["port"] for it in balancer["ports"]} == {8081, 8079}, "the load balancer must serve its port and the VIP channel")
    advertised = {"name": "RAFTMQ_LOAD_BALANCER", "value": "raftmq-broker-clients.$(POD_NAMESPACE).svc:8081"}
    require(advertised in variables, "the brokers do not advertise the load balancer")

    for values, expected in WRONG:
        refused = run("--values=-", input=json.dumps(values))
        if refused.returncode == 0 or expected not in refused.stderr:
            sys.exit(f"{values} was not rejected with {expected!r}: {refused.stderr}")


def check_defaults(rendered):
    version = re.search(r'^version = "(.*)"', (HERE.parent / "Cargo.toml").read_text(), re.MULTILINE)[1]
    for name, pod in pods(rendered).items():
        (container,) = pod["spec"]["containers"]
        require(container["image"] == f"raftmq:{version}", f"set appVersion in Chart.yaml to {version}")
        require("RAFTMQ_RETENTION_SIZE" not in variables(pod), f"{name} would delete unconsumed messages by size")
    for option, prefix in (("nameOverride=mq", "shop-mq"), ("fullnameOverride=mq", "mq")):
        renamed = render(f"--set={option},{ISSUER}", release="shop")
        require(all(name.startswith(prefix) for _, name in objects(renamed)), f"an object ignores {option}")
        require(not re.search(r"shop-(?!mq)", renamed), f"a reference ignores {option}")
    removed = objects(render("--set=brokerGroups.broker-b=null,broker.env.RUST_LOG=null"))
    for (kind, name), it in rendered.items():
        # The name of the Job depends on how the values are written.
        if kind != "Job" and name != "raftmq-topology":
            require(removed.get((kind, name)) == it, "null must remove a variable")
    require(len(removed) == len(rendered), "null must remove a broker group")
    disabled = objects(render("--set=brokerGroups.broker-a.enabled=false,brokerGroups.broker-b.nodes=3,founder=broker-a"))
    require(("StatefulSet", "raftmq-broker") not in disabled, "a disabled broker group has pods")
    other = pods(objects(render(release="other")))
    for (_, name), it in rendered.items():
        selector = it.get("spec", {}).get("podSelector") or it.get("spec", {}).get("selector")
        if selector:
            selector = selector if "matchLabels" in selector else {"matchLabels": selector}
            require(not any(selects(selector, pod["metadata"]["labels"]) for pod in other.values()), f"{name} selects another release")
            require("app.kubernetes.io/version" not in selector["matchLabels"], f"the selector of {name} changes with the version")


def check_options(rendered):
    """`rendered` has the objects for ALL_OPTIONS."""
    standard = {"name": "raftmq", "instance": "raftmq", "version": "1.2.3", "managed-by": "Helm"}
    require(rendered.pop(("ConfigMap", "raftmq-extra"), None), "extraObjects is ignored")
    for it in [*rendered.values(), *pods(rendered).values()]:
        labels = it["metadata"].get("labels", {})
        require(labels.get("team") == "mq", f"{it['metadata']} ignores commonLabels")
        require(all(labels.get(f"app.kubernetes.io/{key}") == value for key, value in standard.items()), f"{it['metadata']} lacks a standard label")

    for name, pod in pods(rendered).items():
        spec, env, component = pod["spec"], variables(pod), pod["metadata"]["labels"][COMPONENT]
        container, sidecar = spec["containers"]
        require(container["image"] == "registry.example.com:5000/mq/raftmq:1.2.3", f"{name} ignores the image")
        require(len(env) == len(container["env"]), f"{name} sets a variable twice")
        require(spec["enableServiceLinks"] is False, f"{name} would get unknown RAFTMQ_ variables")
        require("RAFTMQ_ADMIN" not in env, f"{name} must need only the address of the name servers")
        require(POD_FIELDS.items() <= spec.items() and sidecar["name"] == "sidecar", f"{name} ignores its podTemplate")
        require(VOLUME in spec["volumes"] and MOUNT in container["volumeMounts"], f"{name} lacks the extra volume")
        require("example.com/team" in pod["metadata"]["annotations"], f"{name} lacks the extra annotation")
        is_spread = "podAntiAffinity" in spec["affinity"]
        require("nodeAffinity" in spec["affinity"] and is_spread == (component in ("broker", "namesrv")), f"{name} has the wrong affinity")
        require("certificates" in json.dumps(spec["volumes"]), f"{name} ignores security.existingSecret")
        account = rendered["ServiceAccount", spec["serviceAccountName"]]["metadata"]
        require(("annotations" in account) == (component != "namesrv"), f"{name} has the wrong cloud identity")
        has_bucket = {"secretRef": {"name": "bucket", "optional": False}} in container["envFrom"]
        require(has_bucket == (component in ("broker", "backup")), f"{name} has the wrong object store credentials")
        if component != "test":
            require(ENV.items() <= env.items(), f"{name} ignores env")
        if component == "broker":
            hosts = [address.partition(":")[0] for address in env["RAFTMQ_NAME_SERVERS"].split(",")]
            require(len(hosts) == 3 and all(("Service", host) in rendered for host in hosts), f"{name} ignores namesrv.replicas")
            require(("RAFTMQ_SEGMENT_SIZE" in env) == (name == "raftmq-broker-b"), f"{name} has the settings of another broker group")
            require((container["livenessProbe"]["periodSeconds"] == 99) == (name == "raftmq-broker-b"), f"{name} has the wrong podTemplate")

    dashboards = {f"raftmq-{it.name}": it.read_text() for it in (HERE.parent / "grafana/dashboards").glob("*.json")}
    require(rendered["ConfigMap", "raftmq-dashboards"]["data"] == dashboards, "each dashboard needs a key that starts with raftmq-")

    for rules in rendered["PrometheusRule", "raftmq"]["spec"]["groups"]:
        for rule in filter(lambda rule: "alert" in rule, rules["rules"]):
            pages = [f"trends.md#{rule['alert'].lower()}", "problems.md#{{ $labels.kind }}"]
            expected = [f"https://wiki.example.com/runbooks/{page}" for page in pages]
            require(rule["annotations"]["runbook_url"] in expected, f"{rule['alert']} ignores monitoring.runbookUrl")


def check_merges():
    """Checks a broker group's podTemplate over that of all brokers, over the generated one."""
    zone = {"name": "RAFTMQ_ZONE", "value": "east"}
    container = {"name": "broker", "env": [zone], "ports": [{"containerPort": 9000}, {"containerPort": 9001}]}
    shared = {"containers": [container], "initContainers": [{"name": "first"}], "securityContext": {"runAsUser": 7}}
    volume = {"name": "security", "csi": {"driver": "certificates"}}
    own = {"initContainers": [{"name": "second"}], "securityContext": {"fsGroup": None}, "volumes": [volume]}
    values = {"broker": {"podTemplate": {"spec": shared}}, "brokerGroups": {"broker-a": {"podTemplate": {"spec": own}}}}
    spec = pods(objects(render("--values=-", input=json.dumps(values))))["raftmq-broker"]["spec"]
    (merged,) = spec["containers"]
    require({8081, 9000, 9001} <= {port["containerPort"] for port in merged["ports"]}, "a port without a name is lost")
    require(zone in merged["env"] and volume in spec["volumes"], "a variable or a volume has two sources")
    require([it["name"] for it in spec["initContainers"]] == ["first", "second"], "an init container is lost")
    require(spec["securityContext"]["runAsUser"] == 7 and "fsGroup" not in spec["securityContext"], "null must remove a field")


def check_dependency(directory):
    """Checks that the objects of a dependency cannot collide with those of its parent."""
    parent = directory / "shop"
    shutil.copytree(os.environ["CHART"], parent / "charts/raftmq")
    (parent / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "shop", "version": "1.0.0"}))
    rendered = subprocess.run([*RENDER, "shop", parent], check=True, capture_output=True, text=True).stdout
    shutil.rmtree(parent)
    require(all(name.startswith("shop-raftmq") for _, name in objects(rendered)), "an object lacks the name of the dependency")


def check_topology():
    """Checks what a change of the values does to the pods and to the Job."""

    def job(rendered):
        (found,) = (it for (kind, _), it in rendered.items() if kind == "Job")
        return found

    base = objects(render())
    require(job(base) == job(objects(render())), "the Job differs between two runs of helm template")
    require("helm.sh/hook" not in job(base)["metadata"]["annotations"], "as a hook, the Job would start too late")
    require(job(base)["spec"].get("ttlSecondsAfterFinished") == 0, "kubectl apply would not run the Job after a rollback")
    connected = job(objects(render("--api-versions=batch/v1/Job")))
    require("ttlSecondsAfterFinished" not in connected["spec"], "helm --wait would wait for a deleted Job")

    names = {job(base)["metadata"]["name"]}
    one = {"broker-a": {"nodes": 3, "retire": False}}
    for values, expected in (
        ({"broker": {"nodes": 5}}, {"broker-a": {"nodes": 5, "retire": False}}),
        ({"brokerGroups": {"broker-b": {"nodes": 1}}}, {**one, "broker-b": {"nodes": 1, "retire": False}}),
        ({"brokerGroups": {"broker-b": {"retire": True}}}, {**one, "broker-b": {"nodes": 3, "retire": True}}),
        ({"definitions": {"file": "[topics.a]"}}, one),
        ({"definitions": {"file": "[topics.b]"}}, one),
        ({"definitions": {"file": "[topics.b]", "extraArgs": ["--execute"]}}, one),
    ):
        changed = objects(render("--values=-", input=json.dumps(values)))
        name, data = job(changed)["metadata"]["name"], changed["ConfigMap", "raftmq-topology"]["data"]
        require(name not in names and data["job"] == name + "\n", f"{values} does not start a new Job")
        names.add(name)
        require(tomllib.loads(data["topology.toml"]) == {"broker_groups": expected}, f"{values} declares {data}")
        for pod in ("raftmq-broker", "raftmq-namesrv", "raftmq-test"):
            require(pods(changed)[pod] == pods(base)[pod], f"{values} changes the pods of {pod}")
    require(("Service", "raftmq-broker-5") in base, "shrinking from five nodes would cut off the nodes that still run")
    for template in (HERE / "helm/templates").iterdir():
        # Only the generated metrics token may depend on the cluster, and check_metrics_token covers its absence.
        if template.name != "monitoring.yaml":
            require(not re.search(r"\blookup\b", template.read_text()), f"{template} needs a cluster, which helm template lacks")


def check_sites(directory: pathlib.Path) -> None:
    """Checks that the releases of two sites reach each other at every address that they list or advertise."""
    shared = {**SITES, "brokerGroups": {"broker-b": {"nodes": 5}}, "security": {"issuer": {"name": "ca"}, "ca": {"configMap": "trusted"}}}
    releases = {}
    for site in SITES["sites"]:
        rendered = render(f"--set=site={site}", "--values=-", input=json.dumps(shared))
        (directory / f"site-{site}.yaml").write_text(rendered)
        releases[site] = objects(rendered)

    def check_reachable(address: str) -> None:
        host, port = address.split(":")
        name, site, _ = host.split(".", 2)
        service = releases[site]["Service", name]["spec"]
        require((service.get("type") == "LoadBalancer") == (site == "west"), f"{host} ignores loadBalancers")
        (target,) = (it["targetPort"] for it in service["ports"] if it["port"] == int(port))
        is_name_server = "namesrv" in name
        rules = releases[site]["NetworkPolicy", "raftmq-namesrv" if is_name_server else "raftmq-broker"]["spec"]["ingress"]
        is_admitted = any({"port": target} in it["ports"] and it.get("from") == SITES["networkPolicy"]["sites"] for it in rules)
        require(is_admitted, f"the network policy blocks {address}")
        certificate = releases[site]["Certificate", "raftmq-namesrv-certificate" if is_name_server else "raftmq-certificate"]
        require((host if is_name_server else f"*.{site}.example.com") in certificate["spec"]["dnsNames"], f"no certificate has {host}")

    for name, ids in (("raftmq-broker", [1, 2, 3, 11]), ("raftmq-broker-b", [1, 2, 3, 4, 5, 11])):
        (members,) = {it["ConfigMap", f"{name}-members"]["data"]["members"] for it in releases.values()}
        peers = dict(member.split("=") for member in members.split(","))
        require(list(map(int, peers)) == ids, f"{name} has the members {members}")
        started = []
        for site, rendered in releases.items():
            spec, env = rendered["StatefulSet", name]["spec"], variables(pods(rendered)[name])
            require(env["RAFTMQ_SITE"] == site, f"{name} ignores site")
            remote = [it for it in env["RAFTMQ_NAME_SERVERS"].split(",") if "." in it]
            require(len(remote) == 2 and site not in "".join(remote), f"{name} lacks the name servers of the other site")
            for node in range(spec["ordinals"]["start"], spec["ordinals"]["start"] + spec["replicas"]):
                started.append(node)
                advertised = [env[f"RAFTMQ_{key}"] for key in ("CLIENT_ADVERTISE", "ADMIN_ADVERTISE", "LOAD_BALANCER")]
                for address in [peers[str(node)], f"raftmq-namesrv.{site}.example.com:9876", *remote, *advertised]:
                    check_reachable(address.replace("$(POD_NAME)", f"{name}-{node}"))
        require(started == ids, f"{name} starts the nodes {started}")
    require("type" not in releases["west"]["Service", "raftmq-broker-12"]["spec"], "a Service without a pod has a load balancer")

    require(all(kind != "Job" for it in releases.values() for kind, _ in it), "a site without definitions has a Job")
    defining = render("--values=-", input=json.dumps({**SITES, "definitions": {"file": "[topics.a]"}}))
    require("raftmq apply --file /etc/raftmq/definitions.toml" in defining, "a site ignores its definitions")
    require("[broker_groups" not in defining, "the topology would remove the nodes of the other site")


def check_external(rendered: dict) -> None:
    """Checks that remoting clients get one node port that survives a node."""
    shared = rendered["Service", "raftmq-broker-external"]["spec"]
    require("publishNotReadyAddresses" not in shared, "the shared node port would select pods that are not ready")
    require({it["nodePort"] for it in shared["ports"]} == {30011, 30009}, "the shared node port needs its VIP channel")
    listeners = variables(pods(rendered)["raftmq-broker"])["RAFTMQ_LISTENERS"]
    require("remoting_advertise_port=30011" in listeners, "the brokers do not advertise the shared node port")


def check_metrics_token() -> None:
    """Checks that Prometheus sends the brokers' token, over verified TLS and to brokers only."""
    require(all(kind != "Secret" for kind, _ in objects(render())), "each run of helm template would change the token")
    for option in ("security.existingSecret=own", ISSUER):
        rendered = objects(render(f"--set=monitoring.podMonitor=true,monitoring.existingSecret=scrape,{option}"))
        endpoints = {it["relabelings"][0]["regex"]: it for it in rendered["PodMonitor", "raftmq"]["spec"]["podMetricsEndpoints"]}
        broker = endpoints["broker"]
        token = variables(pods(rendered)["raftmq-broker"])["RAFTMQ_METRICS_TOKEN"]["secretKeyRef"]
        require(token == {**broker["authorization"]["credentials"], "optional": False}, "Prometheus and the brokers have different tokens")
        require(broker["scheme"] == "https" and broker["tlsConfig"]["serverName"] == "raftmq-broker", f"with {option}, the token is exposed")
        require("authorization" not in endpoints["namesrv"], "name servers would get the token")


def check_trusted_ca(directory: pathlib.Path) -> None:
    """Checks that all pods and Prometheus trust the configured CA, and that no pod gets the ca.crt of cert-manager."""
    issuer = {"name": "ca"}
    for security, (kind, name, key) in (
        ({"existingSecret": "own"}, ("secret", "own", "ca.crt")),
        ({"existingSecret": "own", "ca": None}, ("secret", "own", "ca.crt")),
        ({"ca": {"configMap": "trusted", "key": "ca.crt"}}, ("configMap", "trusted", "ca.crt")),
        ({"issuer": issuer, "ca": {"configMap": "trusted"}}, ("configMap", "trusted", "ca-bundle.crt")),
        ({"issuer": issuer, "ca": {"secret": "trusted", "key": "all.pem"}}, ("secret", "trusted", "all.pem")),
    ):
        values = {**ALL_OPTIONS, "security": security}
        text = render(f"--values={HERE}/helm/profiles/prod.yaml", "--values=-", input=json.dumps(values))
        (directory / f"ca-{kind}.yaml").write_text(text)
        rendered = objects(text)
        issued = {it["spec"]["secretName"] for it in rendered.values() if it["kind"] == "Certificate"}
        for owner, pod in pods(rendered).items():
            path = pathlib.PurePosixPath(variables(pod)["RAFTMQ_TLS_CA"])
            (mount,) = (it for it in pod["spec"]["containers"][0]["volumeMounts"] if it["mountPath"] == str(path.parent))
            require("subPath" not in mount, f"{owner} would not see a new CA")
            volumes = {it["name"]: it["projected"]["sources"] for it in pod["spec"]["volumes"] if "projected" in it}
            (source,) = volumes[mount["name"]]
            # A source without items provides each key under its own name.
            items = source[kind].get("items", [{"key": path.name, "path": path.name}])
            require(source[kind]["name"] == name and {"key": key, "path": path.name} in items, f"with {security}, {owner} trusts {source}")
            for secret in (it["secret"] for it in volumes["security"]):
                keys = {it["key"] for it in secret.get("items", [])}
                require(secret["name"] not in issued or keys == {"tls.crt", "tls.key"}, f"{owner} mounts the CA of cert-manager")
                require(secret["name"] == name or "ca.crt" not in keys, f"{owner} waits for a ca.crt that it does not use")
        (trusted,) = (it["tlsConfig"]["ca"] for it in rendered["PodMonitor", "raftmq"]["spec"]["podMetricsEndpoints"] if "tlsConfig" in it)
        require(trusted == {kind: {"name": name, "key": key}}, f"with {security}, Prometheus trusts {trusted}")
    require("trusted" not in render(f"--values={DEV}", f"--set={ISSUER}"), "pods without TLS would wait for the CA")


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

    everything = rendered["all-options"]
    prune = json.dumps(everything["CronJob", "raftmq-prune"])
    require('"--keep-last=7", "--keep-within=30d"' in prune, "the prune job ignores a rule, and would delete too much")
    for port, expected in (("peer", {"broker"}), ("admin", {"broker", "apply", "backup", "test"})):
        peers = sources("all-options", "raftmq-broker", port)
        labels = [it["metadata"]["labels"] for it in pods(everything).values()]
        admitted = {it[COMPONENT] for it in labels if any(selects(peer["podSelector"], it) for peer in peers)}
        require(admitted == expected, f"the {port} port admits {admitted} instead of {expected}")
    require(CONTROLLER in sources("all-options", "raftmq-broker", "http"), "the ingress controller cannot reach the console")

    for values, found in rendered.items():
        is_anonymous = "RAFTMQ_ALLOW_ANONYMOUS" in variables(pods(found)["raftmq-broker"])
        require(is_anonymous == (values == "dev"), f"{values}.yaml has the wrong allow_anonymous")
    for port in ("client", "http"):
        require(sources("dev", "raftmq-broker", port), f"with dev.yaml, the {port} port is open to all namespaces")
    annotations = everything["Ingress", "raftmq-console"]["metadata"]["annotations"]
    require(annotations["nginx.ingress.kubernetes.io/backend-protocol"] == "HTTPS", "the Ingress would send secret keys in plaintext")

    for profile in ("prod", "prod-zones"):
        for name in ("raftmq-broker", "raftmq-namesrv"):
            if {"name": "RAFTMQ_ALLOW_PLAINTEXT", "value": "none"} not in pod(profile, name)["containers"][0]["env"]:
                sys.exit(f"with {profile}.yaml, {name} must require TLS")
            if not sources(profile, name, "http"):
                sys.exit(f"with {profile}.yaml, the metrics port of {name} must be restricted")

    for access, policy in (("loadBalancers", "Local"), ("oneLoadBalancer", "Local"), ("nodePorts", None)):
        external = (it for (_, name), it in rendered[access].items() if name.endswith("-external"))
        if {it["spec"].get("externalTrafficPolicy") for it in external} != {policy}:
            sys.exit(f"with {access}, the externalTrafficPolicy of all external Services must be {policy}")


def require(condition, problem):
    if not condition:
        sys.exit(problem)


def pods(rendered):
    """Returns the pods and pod templates, by the name of their object."""
    found = {}
    for (kind, name), it in rendered.items():
        if kind == "CronJob":
            it = it["spec"]["jobTemplate"]
        if kind in ("StatefulSet", "Job", "CronJob", "Pod"):
            found[name] = it if kind == "Pod" else it["spec"]["template"]
    return found


def variables(pod):
    return {it["name"]: it.get("value") or it.get("valueFrom") for it in pod["spec"]["containers"][0]["env"]}


def selects(selector, labels):
    return selector["matchLabels"].items() <= labels.items() and all(
        (labels.get(it["key"]) in it["values"]) == (it["operator"] == "In") for it in selector.get("matchExpressions", [])
    )


def run(*options, release="raftmq", **more):
    return subprocess.run([*RENDER, release, os.environ["CHART"], *options], capture_output=True, text=True, **more)


def render(*options, **more):
    rendered = run(*options, **more)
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
