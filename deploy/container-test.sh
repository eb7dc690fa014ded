#!/usr/bin/env bash
# container-test.sh IMAGE EXAMPLES: loads an image archive into a Docker engine, and runs the documented container
# commands with the Java examples. EXAMPLES is a copy of examples/ that package-test.sh has built. The test uses the
# documented ports on 127.0.0.1, and downloads nothing.
#
#   CASES=  the case_* functions to run (default: all)

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"
# shellcheck source=deploy/test-helpers.sh
source deploy/test-helpers.sh

# A remoting consumer would wait for the lease of a gRPC consumer in its group, so it runs first.
CLIENTS="java-remoting java-grpc spring-jms"

# java_arguments EXAMPLE CLASS: sets $arguments to those that run a class of an example.
java_arguments() {
    arguments=("@$examples/$1/jvm.options" -XX:TieredStopAtLevel=1 -cp "$examples/$1/target/classes:$examples/$1/target/dependency/*" "example.$2")
}

# on_host EXAMPLE CLASS: replaces the shell with a class of an example.
on_host() {
    java_arguments "$@"
    exec java "${arguments[@]}"
}

# in_container EXAMPLE CLASS: like `on_host`, in the application's container, with the documented addresses.
in_container() {
    local port=8081
    [ "$1" != java-remoting ] || port=9876
    java_arguments "$@"
    exec "${compose[@]}" run --rm --no-TTY --env RAFTMQ_ENDPOINT=raftmq:$port --env AMQP_URL=amqp://raftmq:5672 \
        application "${arguments[@]}" < /dev/null
}

# produce RUNNER: runs the producer of each client.
produce() {
    local client
    for client in $CLIENTS; do
        ("$1" "$client" Producer) | grep '^sent ' | tee --append "$work/$client.sent"
    done
}

# has_received CLIENT: succeeds once the consumers have printed all that the client has sent. A JMS message has no ID.
has_received() {
    [ -z "$(comm -23 <(sed 's/^sent //' "$work/$1.sent" | sort) <(sed 's/^received //' "$work"/*.received | sort))" ]
}

# consume RUNNER: runs the consumer of a client, and checks that it receives the messages of that client.
consume() {
    "$1" "$2" Consumer > "$work/$2.received" &
    consumer=$!
    await "the $2 example has received its messages" has_received "$2"
    kill "$consumer"
    wait "$consumer" || true
    consumer=''
    echo "the $2 example has received its $(wc -l < "$work/$2.sent") messages"
    rm "$work/$2".{sent,received}
}

# exchange RUNNER: sends and receives with each client.
exchange() {
    local client
    for client in $CLIENTS; do
        CLIENTS=$client produce "$1"
        consume "$1" "$client"
    done
}

case_readme() {
    local docker_run
    same "command of the Chinese README" "$(code_block README.md one-container)" "$(code_block README.zh-CN.md one-container)"
    bash -c "$(code_block README.md one-container)" > "$work/banner" &
    docker_run=$!
    await "the container is ready" grep "Press Ctrl-C" "$work/banner"
    container=raftmq
    echo "--- the commands of the banner work on the host"
    grep --only-matching 'docker exec .*' "$work/banner" | bash -ex
    exchange on_host
    curl --fail --silent --output /dev/null http://127.0.0.1:8184/
    docker stop raftmq
    container=''
    wait "$docker_run"
}

# The commands of the banner depend neither on the host name nor on the process ID.
case_banner() {
    container=$(docker run --detach --rm --init --hostname mq "raftmq:$version")
    await "the container is ready" bash -c "docker logs $container | grep 'Press Ctrl-C'"
    docker logs "$container" | grep --only-matching 'docker exec .*' | bash -ex | grep hello
    docker stop "$container"
    container=''
}

case_application() {
    local java directory
    java=$(realpath "$(command -v java)")
    code_block docs/guides/install.md '^### Beside your application' > "$work/compose.yaml"
    # The application's image is any image with this machine's libraries and JDK mounted into it.
    for directory in /usr "${java%/bin/java}" /etc/java* "$examples"; do
        [ ! -d "$directory" ] || echo "$directory:$directory:ro"
    done | jq --raw-input --null-input --arg image "raftmq:$version" --arg java "$java" \
        '{services: {application: {image: $image, entrypoint: [$java], user: "0", volumes: [inputs]}}}' > "$work/application.yaml"
    compose=(docker-compose --progress quiet --project-name "raftmq-test-$$" --file="$work"/{compose,application}.yaml)
    "${compose[@]}" up --detach raftmq
    await "the broker is ready" "${compose[@]}" exec raftmq raftmq doctor
    exchange in_container
    "${compose[@]}" down --volumes --remove-orphans
    compose=()
}

has_unhealthy_broker() {
    [[ $("${compose[@]}" ps) = *unhealthy* ]]
}

case_compose() {
    local configuration node client haproxy path
    haproxy=$(command -v haproxy) || fail "the Compose test needs HAProxy; run: apt-get install haproxy"
    # This machine's HAProxy stands in for the image, which the test must not download.
    for path in /usr/lib /usr/lib64 "$haproxy"; do
        [ ! -e "$path" ] || echo "$path:$path:ro"
    done | jq --raw-input --null-input --arg image "raftmq:$version" --arg haproxy "$haproxy" \
        '{services: {"load-balancer": {image: $image, volumes: [inputs],
            entrypoint: [$haproxy, "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]}}}' > "$work/haproxy.yaml"
    compose=(docker-compose --progress quiet --project-name "raftmq-test-$$" --file deploy/compose/compose.yaml
        --file "$work/haproxy.yaml")
    configuration=$("${compose[@]}" config --format json)
    same "image in compose.yaml" "raftmq:$version" "$(jq -r .services.namesrv.image <<< "$configuration")"
    same "published addresses" 127.0.0.1 "$(jq -r '.services[].ports[]?.host_ip' <<< "$configuration" | sort -u)"
    local -x AMQP_URL
    AMQP_URL=$(grep --only-matching 'failover:(amqp://127[^`]*' docs/guides/install.md)
    local raftmq=("${compose[@]}" exec --no-TTY network raftmq)

    "${compose[@]}" up --wait --wait-timeout 180 namesrv load-balancer broker-{1,2,3}
    await "the topic is created" "${raftmq[@]}" topic create demo
    "${raftmq[@]}" topic create greetings --type jms-queue
    "${raftmq[@]}" topic create probe
    for node in broker-{1,2,3}; do
        echo "--- without $node"
        "${compose[@]}" kill --signal KILL "$node"
        await "a send succeeds without $node" "${raftmq[@]}" message send probe "without $node"
        produce on_host
        "${compose[@]}" start "$node"
        await "the cluster is healthy" "${raftmq[@]}" doctor
    done
    echo "--- after a crash of the name server"
    "${compose[@]}" kill --signal KILL namesrv
    "${compose[@]}" start namesrv
    await "the cluster is healthy" "${raftmq[@]}" doctor
    # The remoting consumer reads the whole topic, so it must also find the messages of the gRPC producer.
    cat "$work/java-grpc.sent" >> "$work/java-remoting.sent"
    rm "$work/java-grpc.sent"
    consume on_host java-remoting
    consume on_host spring-jms
    CLIENTS=java-grpc exchange on_host
    echo "--- a restart of the network container alone is noticed, and can be repaired"
    docker restart "$("${compose[@]}" ps --quiet network)"
    await "the brokers are unhealthy" has_unhealthy_broker
    "${compose[@]}" restart network
    await "the cluster is healthy" "${raftmq[@]}" doctor
    "${compose[@]}" down --volumes
    compose=()
}

case_testcontainers() {
    (cd "$examples/testcontainers" && mvn --quiet --offline test)
    grep 'Tests run: 1, Failures: 0, Errors: 0, Skipped: 0' "$examples"/testcontainers/target/surefire-reports/*.txt
}

finish() {
    local code=$?
    [ -z "$consumer" ] || kill "$consumer" || true
    [ -z "$container" ] || docker stop "$container" || true
    if [ ${#compose[@]} -gt 0 ]; then
        [ $code = 0 ] || "${compose[@]}" logs --tail 10 || true
        "${compose[@]}" down --volumes --remove-orphans
    fi
    rm -rf "$work"
}

[ $# -eq 2 ] || fail "usage: container-test.sh IMAGE EXAMPLES"
docker info > /dev/null || fail "no Docker engine is running; start one, or omit \"containers\" from PARTS"
examples=$2
version=$(workspace_version)
# `make release` uses this variable too, but here it would select another image in compose.yaml.
unset IMAGE RAFTMQ_ENDPOINT AMQP_URL
work=$(mktemp -d) consumer='' container='' compose=()
trap finish EXIT
docker load --input "$1"
for name in ${CASES:-readme banner application compose testcontainers}; do
    step "$name" "a minute" "case_$name"
done
