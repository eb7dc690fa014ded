#!/usr/bin/env bash
# k8s-test.sh: runs the procedures of the Kubernetes guides against the chart on a real Kubernetes cluster,
# under load from official clients (k8s_load.py) or `raftmq verify`. Each part installs the chart from scratch, with
# TLS and users. It needs root and the single-node cluster in $K8S_LAB (see README.md). Exit
# code 3 means that a prerequisite is missing.
#
#   PARTS=    the part_* functions to run, such as "install helm" (default: all)
#   JOBS=     the number of parts that run at the same time (default: 3); "disks" always runs alone
#   RELEASE=  a directory that `make release` wrote, whose image, chart and binary are tested
#   BINARY=   without RELEASE: the binary to test with the chart in helm/ (default: built with Cargo)
#   OLD=      the binary of the previous version, for the part "upgrade"
#   OLD_CHART=  the chart of that version (default: the tested chart)
#   BENCH_S=  the duration of each measurement of the part "disks", in seconds (default: 15)
#   HELM=     the path of helm, if it is not in PATH
#   KEEP=1    after a failure, keep the cluster and the client logs
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
lab=${K8S_LAB:-}
target=$(realpath -m "${CARGO_TARGET_DIR:-$here/../target}")
binary=$(realpath -m "${BINARY:-$target/release/raftmq}")
# The longest parts start first.
parts=${PARTS:-helm kubectl upgrade groups mistake kill backup listeners addresses balancer install metrics drill volume drain disks}
domain=mq.example.com
clients="java go classic-java classic-go"
servers='app.kubernetes.io/component in (broker, namesrv)'

# `helm test` passes with a user id other than the image's and a Secret with another name, and with a
# ConfigMap of two CAs, as during a replacement. The Job applies the definitions file. Adding a second
# broker group restarts no pod.
part_install() {
    cat > definitions.toml << 'TOML'
[topics.orders]
retention = "12h"
[groups.billing]
[users.shop]
secret_key_file = "/etc/raftmq/secrets/shop"
[[users.shop.policies]]
resource = "Topic:orders"
actions = ["Pub"]
[users.audit]
secret_key_env = "AUDIT_SECRET_KEY"
TOML
    local before secret=certificates
    prepare
    k create secret generic users "--from-literal=shop=shop-$namespace" "--from-literal=audit=audit-$namespace" > /dev/null
    mkdir next-ca
    (cd next-ca && "$binary" init-security broker > /dev/null)
    cat next-ca/security/ca.crt security/ca.crt > ca-bundle.crt
    k create configmap trusted --from-file=ca-bundle.crt > /dev/null
    k patch secret "$secret" --patch '{"data": {"ca.crt": null}}' > /dev/null
    install --set "userId=1000680000,security.existingSecret=$secret,namesrv.replicas=3,broker.env.RUST_LOG=info" \
        --set security.ca.configMap=trusted --set-file definitions.file=definitions.toml --set definitions.existingSecret=users \
        --set-json 'definitions.env.AUDIT_SECRET_KEY={"secretKeyRef": {"name": "users", "key": "audit"}}'
    await "shop sends with the key from the Secret" k exec admin -- \
        sh -c "RAFTMQ_ACCESS_KEY=shop RAFTMQ_SECRET_KEY=shop-$namespace raftmq message send orders hello"
    raftmq user list | grep audit
    helm test raftmq --timeout 5m > /dev/null
    raftmq verify --remoting --duration 5s --rate 8
    await "the load balancer serves remoting clients" serves_remoting raftmq-broker-clients 8081
    await "the load balancer serves the VIP channel" serves_remoting raftmq-broker-clients 8079
    k exec raftmq-broker-1 -- raftmq cluster status
    k exec raftmq-broker-1 -- sh -c 'echo > /tmp/file || true' 2>&1 | grep 'Read-only file system'
    k exec raftmq-broker-1 -- sh -c 'while read -r line; do echo "$line"; done < /proc/1/status' | grep 'Uid:.1000680000'
    k exec raftmq-broker-1 -- raftmq debug bundle --file - > bundle.tar.gz
    tar --list --file bundle.tar.gz | grep status.json
    same "unknown variables" "" "$(k logs --selector "$servers" --tail -1 | grep 'unknown environment variable')"

    sed -i s/12h/1h/ definitions.toml
    change --set-file definitions.file=definitions.toml
    await "the Job refuses to lower the retention" job_says --execute
    change --set-file definitions.file=definitions.toml --set 'definitions.extraArgs={--execute}'
    converged
    job_says 'applied 1 change'

    before=$(processes)
    change --set brokerGroups.broker-b.nodes=3
    same "runs that verify both broker groups" 1 "$(helm test raftmq --timeout 5m --logs | grep -c '^PASS: .*, ')"
    same "pods and their restarts" "$before" "$(processes | grep -v broker-b)"
}

# The generated token survives an upgrade, and only a scrape with it shows the name of a topic.
part_metrics() {
    local token before
    install
    raftmq topic create confidential
    await "a send succeeds" raftmq message send confidential hello
    token=$(metrics_token)
    before=$(processes)
    change --set backup.keepLast=1
    same "token after an upgrade" "$token" "$(metrics_token)"
    same "pods and their restarts" "$before" "$(processes)"
    same "whole pages with the token" 3 "$(scrape --header "Authorization: Bearer $token" | grep -c '^raftmq_metrics_anonymous.* 0$')"
    scrape --header "Authorization: Bearer $token" | grep confidential > /dev/null
    same "anonymous pages without the token" 3 "$(scrape | grep -c '^raftmq_metrics_anonymous.* 1$')"
    same "names without the token" "" "$(scrape | grep confidential)"
}

metrics_token() { k get secret raftmq-metrics --output jsonpath='{.data.token}' | base64 --decode; }

# scrape CURL_OPTION...: prints the metrics of all brokers, with the TLS settings of the chart's PodMonitor.
scrape() {
    local address
    for address in $(k get pods --selector raftmq/broker-group --output jsonpath='{.items[*].status.podIP}'); do
        nsenter --target "$(pid admin)" --net curl --silent --show-error --fail --noproxy '*' --cacert security/ca.crt \
            --resolve "raftmq-broker:8084:$address" "$@" https://raftmq-broker:8084/metrics
    done
}

# Follows the guide "Run a failure drill": `raftmq verify` passes while the leader's pod is deleted.
part_drill() {
    install
    helm test raftmq --timeout 5m --logs
    k debug raftmq-test --copy-to drill --keep-labels --container apply --stdin --attach=false -- sh
    k wait pod/drill --for condition=Ready --timeout 5m
    k exec drill -- raftmq verify --duration 30s --rate 20 --report /tmp/drill &> drill.out &
    local drill=$!
    await "the load has started" grep 'inject faults now' drill.out
    k delete pod "raftmq-broker-$(leader)" --grace-period 1
    wait $drill || fail "raftmq verify failed: $(cat drill.out)"
    cat drill.out
    k exec drill -- sh -c 'while read -r line; do printf "%s\n" "$line"; done < /tmp/drill/report.html' > report.html
    grep -q '</svg>' report.html || fail "the timeline is incomplete"
}

# The CronJob backs up two broker groups. The catalog owner then loses all of its volumes, and is restored.
part_backup() {
    install --set brokerGroups.broker-b.nodes=3,backup.enabled=true,backup.existingClaim=raftmq-backups
    k create --filename - > /dev/null << YAML
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raftmq-backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
YAML
    # A pod is ready before its broker group has joined the cluster.
    await "broker-a has joined" has_joined broker-a
    await "broker-b has joined" has_joined broker-b
    raftmq topic create early --type fifo --broker-groups broker-a > /dev/null
    raftmq group create late > /dev/null
    await "a message is stored" raftmq message send early "sent before the backup" --message-group one
    k create job backup --from cronjob/raftmq-backup > /dev/null
    k wait --for condition=Complete job/backup --timeout 5m > /dev/null
    k logs job/backup | tee backup.out
    grep -q broker-a backup.out && grep -q broker-b backup.out || fail "the backup omits a broker group"

    raftmq catalog transfer broker-a
    k delete statefulset raftmq-broker --cascade=orphan
    k delete pods --selector raftmq/broker-group=broker-a --grace-period=1
    k delete pvc data-raftmq-broker-{1,2,3}
    local code=0
    raftmq cluster status &> status.out || code=$?
    same "exit code of cluster status" 4 $code
    grep broker-a status.out
    raftmq catalog promote broker-b --execute

    sed "s#REGISTRY/raftmq:.*#raftmq:$tag#" "$here/restore.yaml" | k create --filename -
    k wait --for jsonpath='{.status.phase}'=Succeeded pod/raftmq-restore --timeout 5m > /dev/null
    k delete pod raftmq-restore
    change
    await "broker-a is admitted" raftmq catalog admit broker-a --execute
    settle
    await "the message is received" raftmq message receive early --group late
    grep "sent before the backup" await.out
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

# Deletes a name server pod, then replaces the image of two broker groups in a rolling update. With
# OLD, it upgrades from that binary at its feature level, and rolls back.
part_upgrade() {
    local options=()
    if [ -n "$old_binary" ]; then
        load_image "$old_binary" "$tag-old"
        options=(--set-string "broker.env.RAFTMQ_FEATURE_LEVEL=$("$old_binary" broker --help |
            grep -A 3 -e --feature-level | grep -oP 'default: \K[0-9]+')")
    else
        ctr_ image tag "$(ctr_ image list --quiet | grep "/raftmq:$tag$")"{,-old} > /dev/null
    fi
    chart=${old_chart:-$chart} install --set "image.tag=$tag-old,brokerGroups.broker-b.nodes=3" "${options[@]}"
    start_load
    k delete pod raftmq-namesrv-0 > /dev/null
    settle
    change --set "image.tag=$tag"
    settle_on_image "$tag"
    if [ -n "$old_binary" ]; then
        helm rollback raftmq
        settle_on_image "$tag-old"
    fi
    end_load
    same "failed preStop hooks" "" "$(k get events --field-selector reason=FailedPreStopHook --output name)"
    same "messages stored" "$(awk '$1 == "java-normal" {print $3 + 0}' load.out)" \
        "$(raftmq topic describe java-normal --output json | json 'sum(queue["max_offset"] for queue in it["queues"])')"
}

# settle_on_image TAG: waits for the rolling update, after which all servers must run that image.
settle_on_image() {
    settle
    same images "raftmq:$1" "$(k get pods --selector "$servers" \
        --output jsonpath='{range .items[*]}{.spec.containers[0].image}{"\n"}{end}' | sort -u)"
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

# Clients of all three protocols use two broker groups from inside and outside at the same time. Each
# side can resolve only its own names, so an address of the other listener fails the part.
part_listeners() {
    install --set "external.access=loadBalancers,external.domain=$domain,brokerGroups.broker-b.nodes=1" \
        --set-string broker.env.RAFTMQ_AMQP_PLAINTEXT_PASSWORDS=true
    local side inside outside first second
    for side in inside outside; do
        mkdir $side
        await "both broker groups have the topic" raftmq topic create "to-$side" --broker-groups broker-a,broker-b
    done
    cd inside
    prefix=inside- start_load
    inside=$load
    cd ../outside
    prefix=outside- start_load "raftmq-namesrv.$domain" 9876
    outside=$load

    local amqp=("$target/clients/amqp-python/venv/bin/python" "$here/k8s_amqp.py")
    run_in outside-clients "${amqp[@]}" "raftmq-broker-1.$domain:5672" "$namespace" to-inside to-outside &
    first=$!
    cd ../inside
    run_in inside-clients "${amqp[@]}" "raftmq-broker-2.$namespace.svc:5672" "$namespace" to-outside to-inside &
    second=$!
    wait $first || fail "the external AMQP client failed"
    wait $second || fail "the internal AMQP client failed"

    load=$inside end_load
    cd ../outside
    load=$outside end_load
    cd ..
}

part_helm() { method=helm topology; }
part_kubectl() { method=kubectl topology; }

# Changes the topology and the definitions under `raftmq verify`. The method is `helm upgrade`, or
# `helm template | kubectl apply` without pruning.
topology() {
    local before revisions=()
    printf '[topics.orders]\nretention = "12h"\n' > definitions.toml
    prepare
    deploy
    k wait --for condition=Ready pod/admin --timeout 5m > /dev/null
    before=$(processes)

    start_verify
    deploy --set broker.nodes=5
    same voters "1 2 3 4 5" "$(voters)"
    end_verify

    # This run also has clients on nodes 4 and 5.
    start_verify
    raftmq cluster transfer-leader --to 5
    roll_back 1
    same voters "1 2 3" "$(voters)"
    k wait --for delete pod/raftmq-broker-{4,5} --timeout 5m
    end_verify

    # Node 4 returns with its old volume, and node 5 with a new one.
    start_verify
    k delete pvc data-raftmq-broker-5
    roll_back 2
    same voters "1 2 3 4 5" "$(voters)"

    # The first Job waits for a broker group that cannot start, so it overlaps with the next one.
    sed -i s/12h/36h/ definitions.toml
    submit --set broker.nodes=5,brokerGroups.broker-b.nodes=1,brokerGroups.broker-b.storage.class=missing
    await "the Job waits for broker-b" job_says "waiting: broker group broker-b"
    deploy
    same voters "1 2 3" "$(voters)"
    raftmq export | grep 'retention = "36h"'
    delete_broker_b
    k wait --for delete pod/raftmq-broker-{4,5} --timeout 5m
    end_verify

    start_verify
    retire_broker_group
    end_verify
    same "pods and their restarts" "$before" "$(processes | grep -v broker-b)"
    same "failed preStop hooks" "" "$(k get events --field-selector reason=FailedPreStopHook --output name |
        grep -v broker-b || true)"
}

# Adds broker-b, moves the topics of the running `raftmq verify` to it, and retires it in two steps.
retire_broker_group() {
    local topic quick=(--set brokerGroups.broker-b.drainSeconds=10)
    deploy "${quick[@]}"
    local unmarked=${#revisions[@]}
    for topic in $(raftmq topic list --output json | json '*(topic["name"] for topic in it["topics"] if topic["name"].startswith("verify-"))'); do
        raftmq topic move "$topic" --to broker-b --execute > /dev/null
    done
    await "broker-b stores messages" has_messages "$topic" broker-b
    deploy "${quick[@]}" --set brokerGroups.broker-b.retire=true
    same "broker groups" broker-a "$(broker_groups)"
    roll_back "$unmarked"
    same "broker groups" "broker-a broker-b" "$(broker_groups)"
    roll_back $((unmarked + 1))
    deploy
    delete_broker_b
    k wait --for delete pods --selector raftmq/broker-group=broker-b --timeout 5m
    same "broker groups" broker-a "$(broker_groups)"
}

# Deletes what remains of broker-b after it has been removed from the values.
delete_broker_b() {
    local kinds=pvc
    if [ "$method" = kubectl ]; then kinds=statefulsets,services,configmaps,pdb,networkpolicies,pvc; fi
    k delete "$kinds" --selector raftmq/broker-group=broker-b > /dev/null
}

# A broker group that is removed without the mark keeps its volume, is reported, and can return.
# Before that, the other one grows from one node to three, and is not allowed to shrink again.
part_mistake() {
    install --set broker.nodes=1,brokerGroups.broker-b.nodes=1
    converged
    raftmq topic create early --broker-groups broker-b > /dev/null
    await "a message is stored" raftmq message send early "sent before the removal"
    change --set broker.nodes=3
    converged
    change --set broker.nodes=1
    await "the Job rejects the step" job_says "only a minority"
    helm rollback raftmq
    converged
    await "both pods have been replaced" has_no_terminating_pod
    settle
    same voters "1 2 3" "$(voters)"
    same "failed preStop hooks" "" "$(k get events --field-selector reason=FailedPreStopHook --output name)"

    change --set brokerGroups.broker-b.enabled=false
    k wait --for delete pod/raftmq-broker-b-1 --timeout 5m
    await "the problem is reported" has_problem broker_group_down
    k get pvc data-raftmq-broker-b-1
    helm rollback raftmq
    converged
    raftmq group create late > /dev/null
    await "the message is received" raftmq message receive early --group late
    grep "sent before the removal" await.out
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

    # The whole cluster stops and starts.
    k delete statefulsets --selector raftmq/broker-group --cascade=orphan
    k delete pods --selector raftmq/broker-group --grace-period=1
    change --wait
    await "a consumer group is created" raftmq group create later
    raftmq message receive early --group later | grep "sent before the loss"
}

# Drains the only machine. The first evicted pods stay pending, so the disruption budgets must block
# all further evictions.
part_drain() {
    install
    start_load
    k label pods --selector "$servers" "test=$namespace" > /dev/null
    undo+=("kubectl uncordon $K8S_NODE")
    kubectl cordon "$K8S_NODE"
    local drain=(kubectl drain "$K8S_NODE" --ignore-daemonsets --pod-selector "test=$namespace" --timeout 6s)
    "${drain[@]}" &> drain.out || true
    await "two pods are evicted" are_pending "broker namesrv"
    if "${drain[@]}" &> drain.out; then fail "all pods were evicted"; fi
    grep -m 1 "raftmq-broker.*violate the pod's disruption budget" drain.out
    are_pending "broker namesrv" || fail "the disruption budgets allowed another eviction"
    same "terminating pods" "" "$(k get pods --output jsonpath='{.items[*].metadata.deletionTimestamp}')"
    kubectl uncordon "$K8S_NODE"
    settle
    same voters "1 2 3" "$(voters)"
    end_load
}

# Scales from one broker group to three, then removes the first one, which hosts the FIFO topics.
part_groups() {
    install
    start_load
    change --set brokerGroups.broker-b.nodes=3,brokerGroups.broker-c.nodes=3
    settle
    local group client
    for client in $clients; do
        await "$client-normal is spread" raftmq topic move "$client-normal" --to broker-a,broker-b,broker-c --execute
    done
    for group in broker-b broker-c; do
        for client in $clients; do await "$client sends to $group" has_messages "$client-normal" "$group"; done
    done
    # The Go gRPC client can hang after a broker group is removed
    # (docs/guides/scaling.md).
    touch stop-go-normal
    change --set brokerGroups.broker-a.retire=true,founder=broker-a
    converged
    touch stop-go-fifo
    change --set brokerGroups.broker-a.enabled=false
    k wait --for delete pods --selector raftmq/broker-group=broker-a --timeout 5m
    k delete pvc --selector raftmq/broker-group=broker-a
    pause_for_routes
    raftmq cluster status
    await "the cluster has no problem" has_no_problem
    end_load
}

# Each node has a dedicated disk limited to 1 MiB/s of writes. N broker groups must reach at least
# 0.8 * N times the throughput of one.
part_disks() {
    local count=0 group node one rate placement=broker-a
    for node in 1 2 3; do make_disk "broker-a-$node"; done
    install --set "broker.storage.class=$namespace,broker.storage.size=1Gi"
    raftmq topic create bench > /dev/null
    for group in broker-a broker-b broker-c; do
        if [ $((count += 1)) -gt 1 ]; then
            for node in 1 2 3; do make_disk "$group-$node"; done
            change --set "brokerGroups.$group.nodes=3"
            settle
            placement+=,$group
            await "the topic is placed in $group" raftmq topic move bench --to "$placement" --execute
        fi
        for node in 1 2 3; do limit_writes "raftmq-${group%-a}-$node"; done
        await "$group has the topic" raftmq topic describe bench --broker-group "$group"
        raftmq bench send --body-bytes 16384 --concurrency $((count * 32)) \
            --warmup-seconds 5 --seconds "${BENCH_S:-15}" --output json | tee bench.out
        rate=$(json 'round(it["messages_per_s"])' < bench.out)
        note "$count broker groups: $rate sends/s"
        [ $((rate * 10)) -ge $((${one:=$rate} * count * 8)) ] || fail "throughput is below 0.8 * $count times the throughput of one broker group"
    done
}

note() { printf '%4ds  %s\n' "$SECONDS" "$*"; }
fail() { note "FAILED: $*" >&2; exit 1; }
same() { [ "$2" = "$3" ] || fail "$1: expected '$2', found '$3'"; }
json() { python3 -c "import json, sys; it = json.loads(sys.stdin.readline()); print($1)"; }
k() { kubectl --namespace "$namespace" "$@"; }
helm() { command "${HELM:-helm}" --namespace "$namespace" "$@"; }
raftmq() { k exec admin -- raftmq "$@"; }
leader() { raftmq cluster status --output json | json 'it["leader_id"]'; }
voters() {
    raftmq cluster status --broker-group broker-a --output json |
        json '*(m["node_id"] if m.get("status", {}).get("membership") == "VOTER" else "?" for m in it["members"])'
}
has_no_problem() { [ "$(raftmq cluster status --output json | json 'len(it["problems"])')" = 0 ]; }
broker_groups() { raftmq cluster status --output json | json '*sorted(g["broker_group"] for g in [it, *it["other_broker_groups"]])'; }
has_problem() { { raftmq cluster status --output json || true; } | json '*(p["kind"] for p in it["problems"])' | grep -i "$1"; }
job_says() { k logs --selector app.kubernetes.io/component=apply --tail=-1 | grep -e "$1"; }
has_no_active_job() {
    local active
    active=$(k get jobs --selector app.kubernetes.io/component=apply \
        --output go-template='{{range .items}}{{if not .status.succeeded}}{{.metadata.name}} {{end}}{{end}}') && [ -z "$active" ]
}
has_no_terminating_pod() { [ -z "$(k get pods --output jsonpath='{.items[*].metadata.deletionTimestamp}')" ]; }
has_joined() { raftmq cluster status --broker-group "$1" --output json | json 'it["catalog"]["is_member"]' | grep True; }
has_messages() {
    raftmq topic describe "$1" --broker-group "$2" --output json | json 'any(q["max_offset"] for q in it["queues"])' | grep True
}
container() { k get pod "$1" --output jsonpath='{.status.containerStatuses[0].containerID}' | sed 's#.*/##'; }
pid() { ctr_ task list | awk -v id="$(container "$1")" '$1 == id {print $2}'; }
volume() { k get pvc data-raftmq-broker-2 --output jsonpath='{.spec.volumeName}'; }
is_back() { [ "$(container "$1")" != "$2" ] && k wait --for condition=Ready "pod/$1" --timeout 1s; }
are_pending() {
    [ "$1" = "$(k get pods --field-selector status.phase=Pending --output jsonpath='{.items[*].spec.containers[0].name}')" ]
}
processes() {
    k get pods --selector "$servers" \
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

# load_image BINARY TAG
load_image() {
    "$here/image.sh" "$1" "$work/image"
    "$lab/load-image.sh" "$work/image" "raftmq:$2" --entrypoint /usr/bin/raftmq --user 10001
}

# load_release DIRECTORY: imports the released image, and selects the released chart and binary.
load_release() {
    local image name
    image=$(echo "$1"/raftmq-*-"$(uname -m)".oci.tar)
    name=$(tar --extract --to-stdout --file "$image" manifest.json | json 'it[0]["RepoTags"][0]')
    ctr_ image import "$image" > /dev/null
    ctr_ image tag "$name" "${name%:*}:$tag" > /dev/null
    tar --extract --strip-components 1 --directory "$work" --file "$1"/raftmq-*-"$(uname -m)"-linux.tar.gz
    binary=$work/bin/raftmq chart=$(echo "$1"/raftmq-*.tgz)
}

# Creates the namespace, the Secret, and the pod in which commands run. That pod knows only the
# address of the name servers.
prepare() {
    kubectl create namespace "$namespace" > /dev/null
    undo+=(uninstall)
    "$binary" init-security "broker,*.$namespace.svc,*.$domain" \
        "namesrv,raftmq-namesrv.$namespace.svc,raftmq-namesrv.$domain" > /dev/null
    k create secret generic "$secret" --from-file=ca.crt=security/ca.crt --from-file=tls.crt=security/broker.crt \
        --from-file=tls.key=security/broker.key --from-file=security/bootstrap-user \
        --from-file=security/namesrv.crt --from-file=security/namesrv.key > /dev/null
    k create secret generic admin --from-file=security/{ca.crt,operator.crt,operator.key} > /dev/null
    await "the namespace has a service account" k get serviceaccount default
    k create --filename - > /dev/null << YAML
apiVersion: v1
kind: Pod
metadata: {name: admin}
spec:
  enableServiceLinks: false
  containers:
    - name: admin
      image: raftmq:$tag
      command: [sh]
      stdin: true
      # Without a request, a busy machine would starve the clients of raftmq verify.
      resources: {requests: {cpu: 20m}}
      env:
        - {name: RAFTMQ_ENDPOINT, value: "raftmq-namesrv:8081"}
        - {name: RAFTMQ_TLS_CA, value: /security/ca.crt}
        - {name: RAFTMQ_TLS_CERTIFICATE, value: /security/operator.crt}
        - {name: RAFTMQ_TLS_KEY, value: /security/operator.key}
        - {name: RAFTMQ_ACCESS_KEY, value: admin}
        - {name: RAFTMQ_SECRET_KEY, value: "$(cut -d : -f 2 security/bootstrap-user)"}
      volumeMounts: [{name: security, mountPath: /security}]
  volumes: [{name: security, secret: {secretName: admin}}]
YAML
}

# Installs the chart as docs/guides/kubernetes.md describes.
install() {
    [ -d security ] || prepare
    helm install raftmq "$chart" "${small[@]}" "$@" --wait --timeout 15m > /dev/null
    note "all pods are ready"
    k wait --for condition=Ready pod/admin --timeout 5m > /dev/null
    # A Service forwards to a pod only some time after the pod has become ready.
    await "the name servers are reachable" raftmq cluster status
}

# Deletes the pods with a short grace period, because the last pods of a broker group would otherwise
# wait for their peers until the drain timeout.
uninstall() {
    k delete statefulsets --all --cascade=orphan
    k delete pods --all --grace-period=1
    kubectl delete namespace "$namespace" --wait=false
}

change() {
    note "helm upgrade $*"
    helm upgrade raftmq "$chart" --reset-then-reuse-values "$@" > /dev/null
}

# submit OPTIONS...: deploys the chart with only these options and definitions.toml by $method, and
# records them in `revisions`.
submit() {
    note "$method: $*"
    revisions+=("revision-$((${#revisions[@]} + 1)).yaml")
    local options=(raftmq "$chart" "${small[@]}" --set-file definitions.file=definitions.toml "$@")
    helm template "${options[@]}" --skip-tests > "${revisions[-1]}"
    case $method in
        helm) helm upgrade --install "${options[@]}" --reset-values ;;
        kubectl) k apply --filename "${revisions[-1]}" ;;
    esac > /dev/null
}

deploy() {
    submit "$@"
    converged
}

# roll_back REVISION: the first revision is 1. As in Helm, the result is a new revision.
roll_back() {
    note "$method: back to revision $1"
    revisions+=("${revisions[$1 - 1]}")
    case $method in
        helm) helm rollback raftmq "$1" --wait --wait-for-jobs --timeout 10m ;;
        kubectl) k apply --filename "${revisions[-1]}" ;;
    esac > /dev/null
    converged
}

converged() {
    if [ "$method" = kubectl ]; then
        k wait --for delete jobs --selector app.kubernetes.io/component=apply --timeout 10m > /dev/null
    fi
    await "every Job has succeeded" has_no_active_job
    note "the cluster has converged"
}

start_verify() {
    k exec admin -- sh -c 'echo $$ > /tmp/verify.pid
        exec raftmq verify --broker-group broker-a --duration 30m --rate 8 --output json' > verify.out 2> verify.err &
    verify=$!
    await "the load has started" grep ' s  sending' verify.err
}

end_verify() {
    k exec admin -- sh -c 'read -r pid < /tmp/verify.pid; kill "$pid"'
    wait $verify || fail "raftmq verify failed: $(cat verify.out; tail verify.err)"
    rm verify.err
    local pause
    pause=$(json 'it["totals"]["longest_pause_ms"]' < verify.out)
    note "verify: $(json 'it["verdict"], it["totals"]["acknowledged"]' < verify.out) sends, the longest pause was $pause ms"
    [ "$pause" -le 5000 ] || fail "the pause exceeds 5000 ms"
}

settle() {
    k rollout status statefulset --selector app.kubernetes.io/instance=raftmq --timeout 15m > /dev/null
    note "all pods are ready"
}

# serves_remoting SERVICE PORT: succeeds if a GET_BROKER_CLUSTER_INFO request gets a response, even a rejection.
serves_remoting() {
    nsenter --target "$(pid admin)" --net python3 - "$(k get service "$1" --output jsonpath='{.spec.clusterIP}')" "$2" << 'PYTHON'
import socket, struct, sys
header = b'{"code":106,"flag":0,"language":"JAVA","opaque":7,"version":0}'
connection = socket.create_connection((sys.argv[1], sys.argv[2]), timeout=5)
connection.sendall(struct.pack(">II", 4 + len(header), len(header)) + header)
sys.exit(b'"opaque":7' not in connection.recv(1 << 16))
PYTHON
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

# run_in POD COMMAND...: replaces the shell with the command, in the pod's network namespace and with the
# files hosts and resolv.conf of the current directory.
run_in() {
    exec nsenter --target "$(pid "$1")" --net unshare --mount env --ignore-environment "PATH=$PATH" sh -ec \
        'mount --bind hosts /etc/hosts; mount --bind resolv.conf /etc/resolv.conf; exec "$@"' - "${@:2}"
}

# start_load [EXTERNAL_NAME CLASSIC_PORT]: starts the clients from the host's file system, in the
# network namespace of an idle pod. The names of the pod, the topics and the groups begin with $prefix.
#
# With EXTERNAL_NAME, the clients act as external clients. The cluster IP of each LoadBalancer
# Service replaces its external address, kube-proxy replaces the load balancer, and a hosts file
# replaces external-dns. A firewall rejects all other addresses, including the DNS server.
start_load() {
    local host=${1:-raftmq-namesrv.$namespace.svc} pod=${prefix}clients pid
    # An earlier load of this part has already created the user.
    [ -n "$load" ] || k exec admin -- sh -ec "
        raftmq user create app --secret-key $namespace
        raftmq policy create app --resources 'Topic:*,Group:*' --actions Pub,Sub" > /dev/null
    k exec admin -- sh -ec "
        for client in $clients; do
            client=$prefix\$client
            for kind in normal fifo; do raftmq topic create \$client-\$kind --type \$kind; done
            raftmq group create \$client-normal
            raftmq group create \$client-fifo --fifo
        done" > /dev/null
    k run "$pod" --image "raftmq:$tag" --stdin --attach=false --command -- sh > /dev/null
    k wait --for condition=Ready "pod/$pod" --timeout 5m > /dev/null
    pid=$(pid "$pod")
    cp "/proc/$pid/root/etc/resolv.conf" .
    echo "127.0.0.1 localhost $HOSTNAME" > hosts
    if [ $# -gt 0 ]; then
        k get services --output jsonpath='{range .items[?(@.spec.type=="LoadBalancer")]}{.spec.clusterIP} {.metadata.annotations.external-dns\.alpha\.kubernetes\.io/hostname}{"\n"}{end}' | tee -a hosts
        nsenter --target "$pid" --net nft "add table ip outside; add chain ip outside out { type filter hook output priority 0; };
            add rule ip outside out ip daddr != { $(cut -d ' ' -f 1 hosts | paste -sd ,) } reject"
    fi
    run_in "$pod" "$here/k8s_load.py" "$target/clients" "$host:8081" "$host:${2:-9876}" "$namespace" "$prefix" "$clients" > load.out 2> load.err &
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
        k logs --selector 'app.kubernetes.io/component in (apply, backup, test)' --prefix || true
        if [ -n "${KEEP:-}" ]; then exit $code; fi
    fi
    for ((step = ${#undo[@]} - 1; step >= 0; step--)); do eval "${undo[step]}" &> /dev/null || true; done
}

finish() {
    local code=$?
    jobs -pr | xargs --no-run-if-empty kill
    wait
    if [ $code != 0 ] && [ -n "${KEEP:-}" ]; then note "kept the cluster and $work"; return; fi
    if [ -n "$started_lab" ]; then "$lab/down.sh" > /dev/null; fi
    rm -rf "$work"
}

# run_part NAME: must run in a subshell. Creates the file "passed" if the part succeeds.
run_part() {
    exec > >(sed --unbuffered "s/^/$(printf '%-10s' "$1")/") 2>&1
    SECONDS=0 namespace=raftmq-$1-$$ secret=raftmq-security undo=() prefix='' load='' method=helm
    mkdir "$work/$1"
    cd "$work/$1"
    trap end_part EXIT
    "part_$1"
    touch passed
    note "$1 is done"
}

cannot() { echo "k8s-test cannot run here: $*" >&2; exit 3; }

main() {
    [ "$(id -u)" -eq 0 ] || cannot "starting Kubernetes requires root"
    [ -x "$lab/up.sh" ] || cannot "K8S_LAB=\"$lab\" has no up.sh; deploy/README.md describes the directory"
    local part needs_clients=
    for part in $parts; do
        if declare -f "part_$part" | grep start_load > /dev/null; then needs_clients=yes; fi
    done
    # In a subshell, because common.sh changes the directory.
    (
        source "$here/../scripts/common.sh"
        [ -n "${BINARY:-}${RELEASE:-}" ] || { scripts/setup.sh build; build_release; }
        [ -n "$needs_clients" ] || exit 0
        scripts/setup.sh java go python
        for client in $clients amqp-python; do DRIVER_OUT=$target/clients/$client chaos-tests/clients/driver.sh build "$client"; done
    )
    [ -n "${RELEASE:-}" ] || [ -x "$binary" ] || cannot "$binary is not an executable"
    for part in $parts; do declare -F "part_$part" > /dev/null || cannot "unknown part $part"; done
    # Defines KUBECONFIG, PATH, K8S_NODE, and ctr_, which manages the cluster's containers.
    # shellcheck source=/dev/null
    . "$lab/env.sh"
    type -P "${HELM:-helm}" > /dev/null || cannot "helm is missing (set HELM)"

    old_binary=${OLD:+$(realpath "$OLD")}
    old_chart=${OLD_CHART:+$(realpath "$OLD_CHART")}
    # The image tag is unique per run, so that no pod runs the image of an earlier run.
    work=$(mktemp -d) tag=test-$$-$(date +%s) started_lab=
    # The requests are low enough for one small machine.
    small=(--set "image.tag=$tag,spread=preferred,broker.resources.requests.memory=128Mi"
        "--set="{broker,namesrv,definitions,backup}.resources.requests.cpu=10m)
    trap finish EXIT
    if ! kubectl get --raw /readyz &> /dev/null; then
        started_lab=yes
        "$lab/up.sh"
    fi
    chart=$work/source-chart
    "$here/chart.sh" "$chart"
    if [ -n "${RELEASE:-}" ]; then load_release "$(realpath "$RELEASE")"; else load_image "$binary" "$tag"; fi
    for part in $parts; do
        [ "$part" != disks ] || continue
        while [ "$(jobs -pr | wc -l)" -ge "${JOBS:-3}" ]; do wait -n || true; done
        run_part "$part" &
    done
    wait
    # The other parts would take processor time from this measurement.
    if [[ " $parts " = *" disks "* ]]; then run_part disks & fi
    wait
    local failed=
    for part in $parts; do [ -e "$work/$part/passed" ] || failed+=" $part"; done
    [ -z "$failed" ] || fail "parts:$failed"
    note "all parts passed: $parts"
}

main; exit
