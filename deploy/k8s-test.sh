#!/usr/bin/env bash
# k8s-test.sh: runs the procedures of README.md against the chart on a real Kubernetes cluster,
# under load from official clients (k8s_load.py). Each part installs the chart from scratch, with
# TLS and users. It needs root and the single-node cluster in $K8S_LAB (default: ../shared/k8s,
# relative to the checkout). Exit code 3 means that a prerequisite is missing.
#
#   PARTS=    the part_* functions to run, such as "install scale" (default: all)
#   BINARY=   a release binary (default: built with Cargo)
#   OLD=      the binary of the previous version, for the part "upgrade"
#   HELM=     the path of helm, if it is not in PATH
#   KEEP=1    after a failure, keep the cluster and the client logs
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
lab=${K8S_LAB:-$here/../../shared/k8s}
target=${CARGO_TARGET_DIR:-$here/../target}
binary=$(realpath -m "${BINARY:-$target/release/raftmq}")
parts=${PARTS:-install kill restart upgrade addresses balancer scale volume drain groups disks}
domain=mq.example.com

# `helm test` passes with a user id other than the image's. Adding a second group restarts no pod.
part_install() {
    install --set userId=1000680000
    helm test raftmq --timeout 5m > /dev/null
    k exec raftmq-broker-1 -- sh -c 'echo > /tmp/file || true' 2>&1 | grep 'Read-only file system'
    k exec raftmq-broker-1 -- sh -c 'while read -r line; do echo "$line"; done < /proc/1/status' | grep 'Uid:.1000680000'
    local before
    before=$(processes)
    change --set groups.broker-b.nodes=3
    settle
    helm test raftmq --timeout 5m --logs | grep 'delivered the test message'
    same "pods and their restarts" "$before" "$(processes | grep -v broker-b)"
}

# Stops the leader in two ways, neither of which gives clients time to move to another node.
part_kill() {
    install
    start_load
    local way old pod container
    for way in "delete the pod without grace" "kill the process"; do
        old=$(leader)
        pod=raftmq-broker-$old
        container=$(container "$pod")
        note "$way of the leader, $pod"
        case $way in
            # A deleted pod still has time to transfer leadership, but a killed process does not.
            *grace) k delete pod "$pod" --grace-period=1 ;;
            *) ctr_ task kill --signal SIGKILL "$container" ;;
        esac > /dev/null
        await "$pod is back" is_back "$pod" "$container"
        [ "$(leader)" != "$old" ] || fail "node $old is still the leader"
        pause_for_routes
    done
    end_load fifo
}

# Deletes a name server pod and restarts all brokers.
part_restart() {
    install
    start_load
    k delete pod raftmq-namesrv-0 > /dev/null
    k rollout restart statefulset/raftmq-broker > /dev/null
    settle
    end_load
    same "failed preStop hooks" "" "$(k get events --field-selector reason=FailedPreStopHook --output name)"
    same "messages stored" "$(awk '$1 == "java-normal" {print $3 + 0}' load.out)" \
        "$(raftmq topic describe java-normal --output json | json 'sum(queue["max_offset"] for queue in it["queues"])')"
}

# Upgrades from OLD to this version and rolls back, at the feature level of OLD.
part_upgrade() {
    [ -n "$old_binary" ] || { note "SKIPPED: set OLD=path/to/raftmq"; return; }
    local level next
    level=$("$old_binary" broker --help | grep -A 3 -e --feature-level | grep -oP 'default: \K[0-9]+')
    load_image "$old_binary" "$image-old"
    install --set "image=$image-old" --set-string "broker.env.RAFTMQ_FEATURE_LEVEL=$level"
    start_load
    for next in "$image" "$image-old"; do
        change --set "image=$next"
        settle
        same images "$next" "$(k get pods --selector app.kubernetes.io/name=raftmq \
            --output jsonpath='{range .items[*]}{.spec.containers[0].image}{"\n"}{end}' | sort -u)"
        pause_for_routes
    done
    end_load
}

# Deletes the leader's pod while external clients connect through one load balancer per node.
part_addresses() {
    install --set "external.access=loadBalancers,external.domain=$domain"
    start_load "raftmq-namesrv.$domain" 9876
    k delete pod "raftmq-broker-$(leader)" > /dev/null
    settle
    end_load
}

# Deletes the leader's pod while external clients connect through one shared load balancer.
part_balancer() {
    install --set "external.access=oneLoadBalancer,external.domain=$domain"
    start_load "raftmq-broker.$domain" 10911
    k delete pod "raftmq-broker-$(leader)" > /dev/null
    settle
    end_load
}

part_scale() {
    install
    start_load
    change --set broker.nodes=5
    await "node 4 is added" raftmq cluster add-node raftmq-broker-4:8082
    await "node 5 is added" raftmq cluster add-node raftmq-broker-5:8082
    settle
    same voters "1 2 3 4 5" "$(voters)"
    pause_for_routes
    raftmq cluster transfer-leader --to 1
    raftmq cluster remove-node 5
    raftmq cluster remove-node 4
    pause_for_routes
    change --set broker.nodes=3
    k delete pvc data-raftmq-broker-4 data-raftmq-broker-5
    settle
    same voters "1 2 3" "$(voters)"
    end_load
}

# A node loses its volume. After it recovers and becomes leader, it serves the earlier messages to a
# new consumer group.
part_volume() {
    install
    start_load
    raftmq topic create early > /dev/null
    await "a message is stored" raftmq message send early "sent before the loss"
    local container volume
    container=$(container raftmq-broker-2) volume=$(volume)
    k delete pvc/data-raftmq-broker-2 pod/raftmq-broker-2 --wait=false
    await "raftmq-broker-2 is back" is_back raftmq-broker-2 "$container"
    [ "$(volume)" != "$volume" ] || fail "raftmq-broker-2 still has its old volume"
    same voters "1 2 3" "$(voters)"
    raftmq cluster transfer-leader --to 2
    raftmq group create late > /dev/null
    raftmq message receive early --group late | grep "sent before the loss"
    end_load
}

# Drains the only machine. The first evicted pods stay pending, so the disruption budgets must block
# all further evictions.
part_drain() {
    install
    start_load
    k label pods --selector app.kubernetes.io/name=raftmq "test=$namespace" > /dev/null
    undo+=("kubectl uncordon $K8S_NODE")
    kubectl cordon "$K8S_NODE"
    if kubectl drain "$K8S_NODE" --ignore-daemonsets --pod-selector "test=$namespace" --timeout 70s &> drain.out; then
        fail "all pods were evicted"
    fi
    grep -m 1 "raftmq-broker.*violate the pod's disruption budget" drain.out
    same "pending pods" "broker namesrv" "$(k get pods --field-selector status.phase=Pending \
        --output jsonpath='{.items[*].spec.containers[0].name}')"
    kubectl uncordon "$K8S_NODE"
    settle
    same voters "1 2 3" "$(voters)"
    end_load
}

# Scales from one broker group to three, then removes the first group, which hosts the FIFO topics.
part_groups() {
    install
    start_load
    change --set groups.broker-b.nodes=3,groups.broker-c.nodes=3
    settle
    local group client
    for group in broker-b broker-c; do
        for client in $clients; do await "$client sends to $group" has_messages "$client-normal" "$group"; done
    done
    # The Go gRPC client keeps sending to a draining group, and can hang after the group is removed
    # (docs/scaling.md).
    touch stop-go-normal
    timeout 10m kubectl --namespace "$namespace" exec raftmq-broker-1 -- raftmq cluster drain-group broker-a
    touch stop-go-fifo
    change --set groups.broker-a=null
    k delete pvc --selector app.kubernetes.io/component=broker
    pause_for_routes
    end_load
}

# Each node has a dedicated disk limited to 1 MiB/s of writes. N groups must reach at least 0.8 * N
# times the throughput of one group.
part_disks() {
    local count=0 group node one rate
    for node in 1 2 3; do make_disk "broker-a-$node"; done
    install --set "broker.storage.class=$namespace,broker.storage.size=1Gi"
    raftmq topic create bench > /dev/null
    for group in broker-a broker-b broker-c; do
        if [ $((count += 1)) -gt 1 ]; then
            for node in 1 2 3; do make_disk "$group-$node"; done
            change --set "groups.$group.nodes=3"
            settle
        fi
        for node in 1 2 3; do limit_writes "raftmq-${group%-a}-$node"; done
        await "$group has the topic" raftmq topic describe bench --broker-group "$group"
        k exec raftmq-broker-1 -- raftmq bench send --body-bytes 16384 --concurrency $((count * 32)) \
            --warmup-seconds 10 --seconds 30 --output json | tee bench.out
        rate=$(json 'round(it["messages_per_s"])' < bench.out)
        note "$count groups: $rate sends/s"
        [ $((rate * 10)) -ge $((${one:=$rate} * count * 8)) ] || fail "throughput is below 0.8 * $count times the throughput of one group"
    done
}

note() { printf '%4ds  %s\n' "$SECONDS" "$*"; }
fail() { note "FAILED: $*" >&2; exit 1; }
same() { [ "$2" = "$3" ] || fail "$1: expected '$2', found '$3'"; }
json() { python3 -c "import json, sys; it = json.loads(sys.stdin.readline()); print($1)"; }
k() { kubectl --namespace "$namespace" "$@"; }
helm() { command "${HELM:-helm}" --namespace "$namespace" "$@" 2> >(grep -v 'symbolic link' >&2); }
raftmq() { k exec "$(k get pods --output name | grep -m 1 broker)" -- raftmq "$@"; }
leader() { raftmq cluster status --output json | json 'it[0]["leader_id"]'; }
voters() {
    raftmq cluster status --output json |
        json '*(m["node_id"] for m in it[0]["members"] if m["membership"] == "voter" and not m["trouble"])'
}
has_messages() {
    raftmq topic describe "$1" --broker-group "$2" --output json | json 'any(q["max_offset"] for q in it["queues"])' | grep True
}
container() { k get pod "$1" --output jsonpath='{.status.containerStatuses[0].containerID}' | sed 's#.*/##'; }
pid() { ctr_ task list | awk -v id="$(container "$1")" '$1 == id {print $2}'; }
volume() { k get pvc data-raftmq-broker-2 --output jsonpath='{.spec.volumeName}'; }
is_back() { [ "$(container "$1")" != "$2" ] && k wait --for condition=Ready "pod/$1" --timeout 1s; }
processes() {
    k get pods --selector 'app.kubernetes.io/component!=test' \
        --output 'custom-columns=:metadata.name,:metadata.uid,:status.containerStatuses[0].restartCount' | tr -s ' '
}
# Clients refresh their routes every 30 s, and the refresh cannot be observed.
pause_for_routes() { sleep 35; }

# await DESCRIPTION COMMAND...: retries the command for up to 300 s until it succeeds.
await() {
    local deadline=$((SECONDS + 300))
    until "${@:2}" &> await.out; do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting until $1: $(cat await.out)"
        sleep 1
    done
}

load_image() {
    "$here/image.sh" "$1" "$work/image"
    "$lab/load-image.sh" "$work/image" "$2" --entrypoint /usr/bin/raftmq --user 10001
}

# Installs the chart as README.md describes, with requests low enough for one small machine.
install() {
    kubectl create namespace "$namespace" > /dev/null
    undo+=(uninstall)
    "$binary" init-security "broker,*.$namespace.svc,*.$domain" \
        "namesrv,raftmq-namesrv.$namespace.svc,raftmq-namesrv.$domain" > /dev/null
    k create secret generic raftmq-security --from-file=ca.crt=security/ca.crt --from-file=tls.crt=security/broker.crt \
        --from-file=tls.key=security/broker.key --from-file=security/first-user \
        --from-file=security/namesrv.crt --from-file=security/namesrv.key > /dev/null
    helm install raftmq "$here/helm" --set "image=$image,spread=preferred" \
        --set broker.resources.requests.cpu=10m,namesrv.resources.requests.cpu=10m "$@" > /dev/null
    settle
}

# Deletes the pods with a short grace period, because the last pods of a group would otherwise wait
# for their peers until the drain timeout.
uninstall() {
    k delete statefulsets --all --cascade=orphan
    k delete pods --all --grace-period=1
    kubectl delete namespace "$namespace"
}

change() {
    note "helm upgrade $*"
    helm upgrade raftmq "$here/helm" --reset-then-reuse-values "$@" > /dev/null
}

settle() {
    k rollout status statefulset --selector app.kubernetes.io/name=raftmq --timeout 15m > /dev/null
    note "all pods are ready"
}

# limit_writes POD: limits the pod's disk writes to 1 MiB/s. Needs cgroup v1.
limit_writes() {
    local pid cgroup
    pid=$(pid "$1")
    cgroup=/sys/fs/cgroup/blkio$(grep -oP ':blkio:\K.*' "/proc/$pid/cgroup")
    echo "$(stat --format %Hd:%Ld "/proc/$pid/root/data") 1048576" > "$cgroup/blkio.throttle.write_bps_device"
}

# make_disk NAME: creates a PersistentVolume on a dedicated loop device.
make_disk() {
    mkdir "$1"
    truncate --size 4G "$1.img"
    mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$1.img"
    mount -o loop "$1.img" "$1"
    # Undo steps run in reverse order, so this step runs after the pods are deleted.
    undo=("umount $PWD/$1; kubectl delete pv $namespace-$1" "${undo[@]}")
    kubectl create --filename - > /dev/null << YAML
apiVersion: v1
kind: PersistentVolume
metadata: {name: $namespace-$1}
spec:
  storageClassName: $namespace
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $PWD/$1}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
YAML
}

# start_load [EXTERNAL_NAME CLASSIC_PORT]: starts the clients from the host's file system, in the
# network namespace of an idle pod.
#
# With EXTERNAL_NAME, the clients act as external clients. The cluster IP of each LoadBalancer
# Service replaces its external address, kube-proxy replaces the load balancer, and a hosts file
# replaces external-dns. A firewall rejects all other addresses, including the DNS server.
start_load() {
    local host=${1:-raftmq-namesrv.$namespace.svc} pid
    k exec raftmq-broker-1 -- sh -ec "
        raftmq user create app --secret-key $namespace
        raftmq policy create app --resources 'Topic:*,Group:*' --actions Pub,Sub
        for client in $clients; do
            for kind in normal fifo; do raftmq topic create \$client-\$kind --type \$kind; done
            raftmq group create \$client-normal
            raftmq group create \$client-fifo --fifo
        done" > /dev/null
    k run clients --image "$image" --stdin --attach=false --command -- sh > /dev/null
    k wait --for condition=Ready pod/clients --timeout 5m > /dev/null
    pid=$(pid clients)
    cp "/proc/$pid/root/etc/resolv.conf" .
    echo "127.0.0.1 localhost $HOSTNAME" > hosts
    if [ $# -gt 0 ]; then
        k get services --output jsonpath='{range .items[?(@.spec.type=="LoadBalancer")]}{.spec.clusterIP} {.metadata.annotations.external-dns\.alpha\.kubernetes\.io/hostname}{"\n"}{end}' | tee -a hosts
        nsenter --target "$pid" --net nft "add table ip outside; add chain ip outside out { type filter hook output priority 0; };
            add rule ip outside out ip daddr != { $(cut -d ' ' -f 1 hosts | paste -sd ,) } reject"
    fi
    nsenter --target "$pid" --net unshare --mount env --ignore-environment "PATH=$PATH" sh -ec \
        'mount --bind hosts /etc/hosts; mount --bind resolv.conf /etc/resolv.conf; exec "$@"' - \
        "$here/k8s_load.py" "$target/clients" "$host:8081" "$host:${2:-9876}" "$namespace" > load.out 2> load.err &
    load=$!
    until grep -qs running load.out; do
        kill -0 $load 2> /dev/null || fail "the clients did not start"
        sleep 1
    done
    note "the clients are running"
}

# end_load [TOPICS]: stops the clients and checks their results. TOPICS is a regular expression for
# the topics on which sends may fail.
end_load() {
    echo "${1:-none}" > stopping
    mv stopping stop
    local code=0
    wait $load || code=$?
    tail -n +2 load.out
    [ $code = 0 ] || fail "the clients detected a failure"
}

end_part() {
    local code=$? step
    # Stops the load generator if it is still running. Its client drivers exit with it.
    jobs -pr | xargs --no-run-if-empty kill
    if [ $code != 0 ]; then
        tail -n 20 load.err 2> /dev/null | cut -c 1-500 || true
        k get pods,pvc || true
        k get events --field-selector type=Warning | tail || true
        if [ -n "${KEEP:-}" ]; then exit $code; fi
    fi
    for ((step = ${#undo[@]} - 1; step >= 0; step--)); do eval "${undo[step]}" &> /dev/null || true; done
}

finish() {
    if [ $? != 0 ] && [ -n "${KEEP:-}" ]; then note "kept the cluster and $work"; return; fi
    if [ -n "$started_lab" ]; then "$lab/down.sh" > /dev/null; fi
    rm -rf "$work"
}

cannot() { echo "k8s-test cannot run here: $*" >&2; exit 3; }

main() {
    [ "$(id -u)" -eq 0 ] || cannot "starting Kubernetes requires root"
    [ -x "$lab/up.sh" ] || cannot "no single-node Kubernetes cluster in $lab (set K8S_LAB)"
    # In a subshell, because common.sh changes the directory.
    (
        source "$here/../scripts/common.sh"
        scripts/setup.sh build
        [ -n "${BINARY:-}" ] || build_release
        build_client_drivers
    )
    [ -x "$binary" ] || cannot "$binary is not an executable"
    for part in $parts; do declare -F "part_$part" > /dev/null || cannot "unknown part $part"; done
    # Defines KUBECONFIG, PATH, K8S_NODE, and ctr_, which manages the cluster's containers.
    # shellcheck source=/dev/null
    . "$lab/env.sh"
    type -P "${HELM:-helm}" > /dev/null || cannot "helm is missing (set HELM)"

    clients="java go classic-java classic-go" old_binary=${OLD:+$(realpath "$OLD")} target=$(realpath "$target")
    # The image tag is unique per run, so that no pod runs the image of an earlier run.
    work=$(mktemp -d) image=raftmq:test-$$-$(date +%s) started_lab=
    trap finish EXIT
    if ! kubectl get --raw /readyz &> /dev/null; then
        started_lab=yes
        "$lab/up.sh"
    fi
    load_image "$binary" "$image"
    for part in $parts; do
        (
            SECONDS=0 namespace=raftmq-$part-$$ undo=()
            echo "=== $part"
            mkdir "$work/$part"
            cd "$work/$part"
            trap end_part EXIT
            "part_$part"
            note "$part is done"
        )
    done
}

main; exit
