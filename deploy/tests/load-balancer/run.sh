#!/usr/bin/env bash
# run.sh BINARY: builds the cluster of docs/guides/deploy.md in network namespaces, with the files of
# deploy/load-balancer, and checks that remoting sends resume after each kind of failure. It needs root.
#
#   CLIENT_VERSION=  the version of the Java remoting client (default: 5.5.1)
#   FAULTS=          the faults to inject, from FAULTS in failover.py (default: all)
#   ROUNDS=          how often to inject each fault (default: 1)
#
# The logs and results.md are written to target/load-balancer.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../../../scripts/common.sh"

[[ $# -eq 1 && -x $1 ]] || fail "usage: run.sh BINARY, where BINARY is the absolute path of raftmq"
[ "$(id -u)" -eq 0 ] || fail "the load balancer test needs root, but runs as $(id -un); run it with sudo"
# These are not installed automatically, because their packages start services.
hash haproxy keepalived curl ip ss \
    || fail "the load balancer test lacks the programs above; run: apt-get install haproxy keepalived curl iproute2"
scripts/setup.sh java python
here=$PWD/deploy/tests/load-balancer
out=$CARGO_TARGET_DIR/load-balancer
rm -rf "$out"
mkdir -p "$out"
mvn --batch-mode --quiet -Dstyle.color=never --file "$here/pom.xml" dependency:build-classpath \
    ${CLIENT_VERSION:+"-Drocketmq.client.version=$CLIENT_VERSION"} -Dmdep.outputFile="$out/libraries"

# The test is the first process of a PID namespace, so its servers, links and mounts end with it.
exec timeout --signal KILL $((${ROUNDS:-1} * 10 + 5))m unshare --net --mount --pid --mount-proc --fork --kill-child \
    python3 -B "$here/failover.py" "$1" "$out"
