#!/usr/bin/env bash
# package-test.sh: tests the artifacts of `make release`. It boots a minimal Debian without RocksDB in
# systemd-nspawn, and runs the commands of docs/guides/install.md there. It needs root.
#
#   RELEASE=  the directory with the artifacts (default: target/release-VERSION)
#   PARTS=    the part_* functions to run (default: "debian compose files")
#   SUITE=    the Debian release to boot (default: this machine's, or trixie if it does not run Debian)

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

same() { [ "$2" = "$3" ] || fail "$1: expected '$2', found '$3'"; }

# await DESCRIPTION COMMAND...: retries the command for up to 180 s until it succeeds.
await() {
    local deadline=$((SECONDS + 180))
    until "${@:2}" &> "$work/await.out"; do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting until $1: $(cat "$work/await.out")"
        sleep 0.2
    done
}

part_files() {
    (cd "$release" && sha256sum --check SHA256SUMS)
    jq --exit-status '.components[] | .purl | select(contains("facebook/rocksdb@"))' "$release"/*.cdx.json
    lintian --allow-root --jobs 1 --fail-on error,warning "$release"/*.deb
    helm lint --quiet "$release/raftmq-$version.tgz"
    deploy/chart.sh "$work/chart"
    diff <(helm template raftmq "$work/chart") <(helm template raftmq "$release/raftmq-$version.tgz")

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

    # The installation guide states the requirements of a binary that was built on Debian 12 for x86-64.
    local binary=$work/image/usr/bin/raftmq glibc glibcxx
    if [ "$(uname -m)" = x86_64 ] && [[ $(readelf --string-dump .comment "$binary") = *"(Debian 12."* ]]; then
        glibc=$(newest_symbol_version "$binary" GLIBC) glibcxx=$(newest_symbol_version "$binary" GLIBCXX)
        grep --fixed-strings "**glibc ${glibc#*_}** and **libstdc++ with \`$glibcxx\`**" docs/guides/install.md ||
            fail "docs/guides/install.md must state that the binary needs $glibc and $glibcxx"
    fi
}

# inside SCRIPT: runs a shell script as root in the booted system.
inside() {
    nsenter --target "$init" --all env --ignore-environment PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root \
        DEBIAN_FRONTEND=noninteractive bash -euo pipefail -c "cd; sudo() { \"\$@\"; }; $1" < /dev/null
}

# Finds the init process of the booted system, and succeeds once it has finished booting.
has_booted() {
    init=$(pgrep --parent "$nspawn" --exact systemd) && inside 'systemctl is-active multi-user.target'
}

boot() {
    local suite
    # shellcheck source=/dev/null
    suite=${SUITE:-$(. /etc/os-release && [ "$ID" = debian ] && echo "$VERSION_CODENAME" || echo trixie)}
    debootstrap --variant=minbase --include=systemd,dbus,libstdc++6 "$suite" "$work/debian" > "$work/debootstrap.log" ||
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
    await "Debian $suite has booted" has_booted
}

# documented HEADING: prints the first code block below a heading of the installation guide.
documented() {
    awk -v heading="## $1" '$0 == heading { found = 1 } found && /^```/ { if (code++) exit; next } code' \
        docs/guides/install.md |
        sed "s/amd64/$(dpkg --print-architecture)/; s/x86_64/$(uname -m)/"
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
    # The host name also tests name resolution under the unit's restrictions, after the next restart.
    inside 'sed -i s/127.0.0.1:9876/localhost:9876/ /etc/raftmq/broker.toml
        dpkg --install target/*/*.deb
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

compose() {
    IMAGE=raftmq:$version docker-compose --progress quiet --project-name "raftmq-test-$$" \
        --file deploy/compose/compose.yaml "$@"
}

# Starts the RaftMQ services of the Compose file, and uses them from the host through the published ports.
part_compose() {
    local raftmq=$work/bin/raftmq node
    same "image in compose.yaml" "raftmq:$version" \
        "$(IMAGE='' docker-compose --file deploy/compose/compose.yaml config --format json |
            jq -r .services.namesrv.image)"
    same "published addresses" 127.0.0.1 \
        "$(compose config --format json | jq -r '.services[].ports[]?.host_ip' | sort -u)"
    cp deploy/compose/prometheus.yml grafana/alerts.yml "$work"
    promtool check config "$work/prometheus.yml"
    if ! docker info &> /dev/null; then
        echo "SKIPPED starting the Compose file: no Docker engine is running"
        return
    fi

    tar --extract --strip-components 1 --directory "$work" --file "$release"/*-linux.tar.gz
    docker load --input "$image"
    composing=yes
    compose up --wait --wait-timeout 180 namesrv broker-{1,2,3}
    await "the topic is created" "$raftmq" topic create demo
    for node in 1 2 3; do
        await "the cluster is healthy" "$raftmq" doctor
        compose stop broker-$node
        await "a send succeeds without broker-$node" "$raftmq" message send demo "without $node"
        "$raftmq" message receive demo --group readers
        compose start broker-$node
    done
    compose down --volumes
    composing=''
}

finish() {
    local code=$?
    if [ -n "$nspawn" ]; then
        [ $code = 0 ] || inside 'journalctl --unit "raftmq-*" --lines 40' || tail "$work/console.log"
        kill "$nspawn" || true
        wait "$nspawn" || true
    fi
    if [ -n "$composing" ]; then
        [ $code = 0 ] || compose logs --tail 10 || true
        compose down --volumes
    fi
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
work=$(mktemp -d) nspawn='' init='' composing=''
trap finish EXIT
for part in ${PARTS:-debian compose files}; do
    step "$part" "a few minutes" "part_$part"
done
