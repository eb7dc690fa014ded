#!/usr/bin/env bash
# package-test.sh: tests the artifacts of `make release`. deploy/README.md describes the parts.
# It needs root, micromamba and a Docker engine.
#
#   RELEASE=       the directory with the artifacts (default: target/release-VERSION)
#   PARTS=         the part_* functions to run (default: all)
#   SUITE=         the Debian release to boot (default: this machine's, or trixie if it does not run Debian)
#   NEAR_ENGINE=   a command that runs its arguments where they reach the Docker engine and its published ports,
#                  if the engine has a network namespace of its own

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

# shellcheck source=deploy/test-helpers.sh
source deploy/test-helpers.sh

part_files() {
    (cd "$release" && sha256sum --check SHA256SUMS)
    jq --exit-status '.components[] | .purl | select(contains("facebook/rocksdb@"))' "$release"/*.cdx.json
    lintian --allow-root --jobs 1 --fail-on error,warning "$release"/*.deb
    helm lint --quiet "$release/raftmq-$version.tgz"
    deploy/chart.sh "$work/chart"
    diff <(helm template raftmq "$work/chart") \
        <(helm template raftmq "$release/raftmq-$version.tgz" --set image.repository=raftmq)

    skopeo inspect --config "oci-archive:$image" | jq --exit-status '.config.User == "10001:10001"'
    # The process tests run the Dockerfile's default command.
    same "environment and default command of the image" "$(grep -E '^(ENV|CMD) ' deploy/Dockerfile)" \
        "$(skopeo inspect --config "oci-archive:$image" |
            jq -r '.config | "ENV \(.Env | join(" "))", "CMD \(.Cmd | tojson)"')"
    mkdir "$work/oci"
    tar --extract --file "$image" --directory "$work/oci"
    umoci raw unpack --image "$work/oci:$version" "$work/image"
    same "version in the image" "raftmq $version" \
        "$(chroot --userspec=10001:10001 "$work/image" /usr/bin/raftmq --version)"
}

# Runs each binary with the oldest glibc under qemu-user. Its cluster is killed and restarted under `raftmq verify`.
part_portable() {
    local archive machine emulator raftmq verify
    scripts/setup.sh old-glibc
    grep --fixed-strings "**glibc $OLDEST_GLIBC**" docs/guides/install.md > /dev/null ||
        fail "docs/guides/install.md must state that the binary needs glibc $OLDEST_GLIBC"
    for archive in "$release"/*-linux.tar.gz; do
        machine=${archive%-linux.tar.gz}
        machine=${machine##*-}
        echo "--- $machine"
        tar --extract --directory "$work" --file "$archive"
        emulator=("qemu-$machine" -L "$TOOLS/old-glibc/$machine-conda-linux-gnu/sysroot" -E LD_LIBRARY_PATH=/lib64)
        raftmq=("${emulator[@]}" "$work/raftmq-$version-$machine-linux/bin/raftmq")
        start_dev
        "${raftmq[@]}" message send kept survivor
        "${raftmq[@]}" verify --duration 40s --rate 20 --report "$work/verify-$machine" &
        verify=$!
        await "verify has stored messages" has_verify_messages
        kill -KILL "$server"
        wait "$server" || true
        start_dev
        wait "$verify"
        "${raftmq[@]}" verify --duration 10s --rate 20 --remoting
        "${raftmq[@]}" message receive kept --group late | grep survivor
        kill "$server"
        wait "$server"
        server=''
    done
}

start_dev() {
    "${raftmq[@]}" dev --port 28081 --data-dir "$work/data-$machine" > "$work/dev.out" &
    server=$!
    export RAFTMQ_ENDPOINT=127.0.0.1:28081
    await "raftmq dev is ready" grep "RaftMQ is ready" "$work/dev.out"
}

has_verify_messages() {
    "${raftmq[@]}" topic list --output json | jq --exit-status '[.topics[].stored_bytes] | add > 20000'
}

# Publishes to a registry on loopback, and pulls the chart and the image of each architecture from it.
part_publish() {
    local registry=127.0.0.1:28500 machine
    # The other parts also accept the artifacts of one architecture.
    [ -f "$release/raftmq-$version-aarch64.oci.tar" ] || fail "$release has no image for arm64"
    openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=registry -addext subjectAltName=IP:127.0.0.1 \
        -keyout "$work/registry.key" -out "$work/registry.crt" 2> /dev/null
    jq --null-input --arg work "$work" --arg address $registry '{version: "0.1",
        storage: {filesystem: {rootdirectory: "\($work)/registry"}},
        http: {addr: $address, tls: {certificate: "\($work)/registry.crt", key: "\($work)/registry.key"}}}' \
        > "$work/registry.yml"
    docker-registry serve "$work/registry.yml" &> "$work/registry.log" &
    server=$!
    await "the registry listens" grep "listening on" "$work/registry.log"

    # This is the release that `make release IMAGE=...` would have written.
    mkdir "$work/publish"
    ln --symbolic "$release"/*.oci.tar "$work/publish"
    tar --extract --directory "$work" --file "$release/raftmq-$version.tgz"
    sed -i "s#^  repository: .*#  repository: $registry/owner/raftmq#" "$work/raftmq/values.yaml"
    helm package --destination "$work/publish" "$work/raftmq"
    (cd "$work/publish" && sha256sum raftmq* > SHA256SUMS)

    local -x SSL_CERT_FILE=$work/registry.crt
    deploy/publish.sh "$work/publish" $registry/owner/raftmq $registry/owner/charts
    same "image of the published chart" "$registry/owner/raftmq:$version" \
        "$(helm template oci://$registry/owner/charts/raftmq --version "$version" |
            sed -n 's/^ *image: *"\?\([^"]*\).*/\1/p' | sort -u)"
    for machine in x86_64 aarch64; do
        skopeo --override-arch "$(debian_architecture $machine)" copy --quiet \
            "docker://$registry/owner/raftmq:$version" "oci:$work/pulled:$machine"
        umoci raw unpack --image "$work/pulled:$machine" "$work/pulled-$machine"
        # The emulator falls back on this machine's files, which have the wrong architecture for one of the images.
        same "version in the image for $machine" "raftmq $version" \
            "$("qemu-$machine" -L "$work/pulled-$machine" "$work/pulled-$machine/usr/bin/raftmq" --version)"
        "qemu-$machine" -L "$work/pulled-$machine" "$work/pulled-$machine/usr/bin/sh" -c :
    done
    kill "$server"
    server=''
}

# inside SCRIPT: runs a shell script as root in the booted system.
inside() {
    nsenter --target "$init" --all env --ignore-environment PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root \
        DEBIAN_FRONTEND=noninteractive bash -euo pipefail -c "cd; sudo() { \"\$@\"; }; $1" < /dev/null
}

find_init() { pgrep --parent "$nspawn" --exact systemd; }

boot() {
    local suite
    # shellcheck source=/dev/null
    suite=${SUITE:-$(. /etc/os-release && [ "$ID" = debian ] && echo "$VERSION_CODENAME" || echo trixie)}
    debootstrap --variant=minbase --include=systemd,dbus "$suite" "$work/debian" > "$work/debootstrap.log" ||
        fail "debootstrap failed: $(tail "$work/debootstrap.log")"
    same "RocksDB in the new system" "" "$(find "$work/debian" -iname '*rocksdb*')"
    echo "127.0.0.1 localhost" > "$work/debian/etc/hosts"
    # The system has no network, so apt must not try to download recommended packages.
    rm -r "$work/debian/var/lib/apt/lists"/*
    # By default, a filtered system call only fails. This makes it kill the process, so that the test notices it.
    mkdir "$work/debian/etc/systemd/system/raftmq-.service.d"
    printf '[Service]\nSystemCallErrorNumber=kill\n' > "$work/debian/etc/systemd/system/raftmq-.service.d/test.conf"
    systemd-nspawn --quiet --boot --directory "$work/debian" --private-network --register=no --keep-unit \
        --link-journal=no --console=passive --bind-ro "$release:/root/target/release-$version" \
        &> "$work/console.log" &
    nspawn=$!
    await "systemd has started" find_init
    init=$(find_init)
    await "Debian $suite has booted" inside 'systemctl is-active multi-user.target'
}

# documented HEADING: prints the first code block below a heading of the installation guide.
documented() {
    code_block docs/guides/install.md "^## $1$" | sed "s/amd64/$(dpkg --print-architecture)/; s/x86_64/$(uname -m)/"
}

property() { inside "systemctl show --value --property $1 raftmq-broker raftmq-namesrv" | xargs; }

part_debian() {
    local start processes unit
    boot
    start=$(date +%s%3N)
    inside "$(documented "Debian package")" | tee "$work/quick-start.out"
    echo "time from installation to the first received message: $(($(date +%s%3N) - start)) ms"
    same "received message" hello "$(tail -n 1 "$work/quick-start.out" | xargs)"
    inside 'raftmq doctor; dpkg --verify raftmq'
    same "listen addresses" 0100007F \
        "$(inside 'cat /proc/net/tcp*' | awk '$4 == "0A" { sub(/:.*/, "", $2); print $2 }' | sort -u)"

    for unit in broker namesrv backup; do
        same "warnings about raftmq-$unit" "" "$(inside "systemd-analyze verify --man=no raftmq-$unit.service" 2>&1)"
        inside "systemd-analyze security --threshold=20 raftmq-$unit.service" | tail -n 1
    done
    same "directories that other users can read" "" \
        "$(inside 'find /etc/raftmq /var/lib/raftmq /var/backups/raftmq -maxdepth 0 -perm /o=rwx')"

    echo "--- a backup, a snapshot and a reload succeed under the system call filter"
    inside 'systemctl enable --now raftmq-backup.timer
        systemctl start raftmq-backup
        raftmq backup verify /var/backups/raftmq
        raftmq cluster snapshot
        systemctl reload raftmq-broker raftmq-namesrv
        raftmq topic create kept
        raftmq message send kept survivor'
    same restarts "0 0" "$(property NRestarts)"

    echo "--- an upgrade restarts nothing, and keeps the configuration"
    processes=$(property MainPID)
    # shellcheck disable=SC2016
    # The host name also tests name resolution under the unit's restrictions, after the next restart.
    inside 'sed -i s/127.0.0.1:9876/localhost:9876/ /etc/raftmq/broker.toml
        dpkg --install target/*/*_$(dpkg --print-architecture).deb
        grep localhost:9876 /etc/raftmq/broker.toml'
    same processes "$processes" "$(property MainPID)"

    echo "--- a killed broker restarts, and an invalid configuration fails the start"
    inside 'systemctl kill --kill-whom main --signal KILL raftmq-broker'
    await "the broker has restarted" inside 'systemctl show raftmq-broker | grep -x NRestarts=1 && raftmq doctor'
    inside 'echo "retention = 72" >> /etc/raftmq/broker.toml'
    if inside 'systemctl restart raftmq-broker'; then fail "the broker started with an invalid configuration"; fi
    same states "failed active" "$(property ActiveState)"

    echo "--- a purge stops the services, and keeps the data"
    inside 'apt-get purge --yes raftmq' | grep 'Kept /var/lib/raftmq'
    same "processes after the purge" "0 0" "$(property MainPID)"
    same "files after the purge" "" "$(inside 'find /etc /usr -name "*raftmq*" ! -name raftmq-.service.d')"

    echo "--- the archive installs, and serves the data that the package left"
    inside "$(documented Archive)"
    inside 'raftmq message receive kept --group late' | grep survivor
    inside 'systemctl stop raftmq-broker raftmq-namesrv'
    same "results of the shutdown" "success success" "$(property Result)"
    same "filtered system calls" "" "$(inside journalctl | grep 'status=31/SYS')"
}

# Builds the examples, which needs the network, and then runs container-test.sh.
part_containers() {
    local example
    scripts/setup.sh java
    cp deploy/compose/prometheus.yml grafana/alerts.yml "$work"
    promtool check config "$work/prometheus.yml"
    cp --recursive examples "$work"
    for example in java-grpc java-remoting spring-jms; do
        (cd "$work/examples/$example" && mvn --quiet compile dependency:copy-dependencies)
    done
    # Surefire downloads its JUnit provider only when it runs tests, so this selects none by a tag.
    (cd "$work/examples/testcontainers" && mvn --quiet test -Dgroups=none)
    ${NEAR_ENGINE:-} deploy/container-test.sh "$image" "$work/examples"
}

finish() {
    local code=$?
    if [ -n "$nspawn" ]; then
        [ $code = 0 ] || inside 'journalctl --unit "raftmq-*" --lines 40' || tail "$work/console.log"
        kill "$nspawn" || true
        wait "$nspawn" || true
    fi
    [ -z "$server" ] || { kill "$server" && wait "$server"; } || true
    rm -rf --one-file-system "$work"
}

[ "$(id -u)" -eq 0 ] || fail "the package test needs root"
scripts/setup.sh package-test
version=$(workspace_version)
release=$(realpath "${RELEASE:-$CARGO_TARGET_DIR/release-$version}")
image=$release/raftmq-$version-$(uname -m).oci.tar
[ -f "$image" ] || fail "$release has no artifacts; run \`make release\`"
# Keeps the user's profiles from redirecting commands to another cluster.
export XDG_CONFIG_HOME=/nonexistent
work=$(mktemp -d) nspawn='' init='' server=''
trap finish EXIT
for part in ${PARTS:-files portable debian containers publish}; do
    step "$part" "a few minutes" "part_$part"
done
