#!/usr/bin/env bash
# driver.sh build CLIENT, driver.sh run CLIENT [VERSION | SCENARIO...]: builds the driver in the folder CLIENT into
# $DRIVER_OUT, or executes it, replacing this shell.
#
# The build is skipped if nothing has changed. A client writes its logs to its working directory.
set -euo pipefail

verb=$1 client=$2 version=${3-}
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)/$client
mkdir -p "${DRIVER_OUT:?set it to the directory to build into}"
out=$(cd "$DRIVER_OUT" && pwd)
# Many drivers share two cores, so use a small heap, the serial collector and only the C1 compiler.
java="-Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1"
# Without these options, Netty causes warnings in every driver's log.
java+=" --sun-misc-unsafe-memory-access=allow --enable-native-access=ALL-UNNAMED"

# maven JAR [OPTION...]: builds a jar, unless it is newer than its source.
maven() {
    if [ ! -e "$1" ] || [ -n "$(find "$here" -type f -newer "$1" | head -n 1)" ]; then
        # Maven would leave the previous version of an updated library on the class path.
        rm -rf "${1%/*}/lib"
        MAVEN_OPTS=${MAVEN_OPTS:-$java} nice mvn --batch-mode --quiet -Dstyle.color=never --file "$here/pom.xml" \
            -Ddriver.out="${1%/*}" -Dmaven.test.skip=true "${@:2}" package >&2
    fi
}

case $verb-$client in
build-java | build-jms | build-joram)
    maven "$out/raftmq-$client-driver.jar"
    ;;
build-classic-java)
    for version in 5.5.1 4.9.8; do
        maven "$out/$version/raftmq-classic-java-driver.jar" -Drocketmq.client.version=$version
    done
    ;;
build-go | build-classic-go | build-amqp-go)
    cd "$here"
    nice go build -trimpath -o "$out/raftmq-$client-driver" .
    ;;
build-python | build-amqp-python | build-classic-python)
    if ! cmp -s "$here/requirements.txt" "$out/venv/installed-requirements.txt"; then
        rm -rf "$out/venv"
        python3 -m venv "$out/venv"
        "$out/venv/bin/pip" install --quiet --no-deps --requirement "$here/requirements.txt"
        cp "$here/requirements.txt" "$out/venv/installed-requirements.txt"
    fi
    ;;
build-node | build-classic-node)
    mkdir -p "$out/app"
    # Leave unchanged files alone, because a concurrent test may be starting the driver.
    for name in src package.json package-lock.json .npmrc; do
        if ! diff -r "$here/$name" "$out/app/$name" > /dev/null 2>&1; then
            rm -rf "$out/app/$name"
            cp -R "$here/$name" "$out/app/"
        fi
    done
    if ! cmp -s "$here/package-lock.json" "$out/app/installed-lock.json"; then
        # No package needs its install script, because native code ships prebuilt.
        (cd "$out/app" && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error)
        cp "$here/package-lock.json" "$out/app/installed-lock.json"
    fi
    ;;
build-rust)
    # `cargo test` sets these variables. A change reruns ring's build script and recompiles nearly everything.
    unset "${!CARGO_PKG_@}" CARGO_MANIFEST_DIR
    # `make` sets this variable for the main workspace only.
    unset RUSTC_WORKSPACE_WRAPPER
    CARGO_TARGET_DIR=$out cargo build --quiet --locked --manifest-path "$here/Cargo.toml"
    ;;
run-java)
    # shellcheck disable=SC2086
    exec java $java -Duser.home="$PWD" -Drocketmq.log.level=warn \
        -cp "$out/raftmq-java-driver.jar:$out/lib/*" raftmq.driver.Main
    ;;
run-classic-java)
    # shellcheck disable=SC2086
    exec java $java -Duser.home="$PWD" \
        -cp "$out/$version/raftmq-classic-java-driver.jar:$out/$version/lib/*" raftmq.classic.Main
    ;;
run-jms | run-joram)
    # shellcheck disable=SC2086
    exec java $java -Xmx512m -Duser.home="$PWD" -Drocketmq.log.level=warn \
        -cp "$out/raftmq-$client-driver.jar:$out/lib/*" "raftmq.$client.Main" "${@:3}"
    ;;
run-amqp-python | run-classic-python)
    HOME=$PWD exec "$out/venv/bin/python" "$here/main.py"
    ;;
run-go | run-classic-go | run-amqp-go)
    HOME=$PWD exec env rocketmq.client.logLevel=warn "$out/raftmq-$client-driver"
    ;;
run-python)
    HOME=$PWD PYTHONPYCACHEPREFIX=$out/pycache exec "$out/venv/bin/python" "$here/driver"
    ;;
run-node | run-classic-node)
    HOME=$PWD exec node "$out/app/src/main.js"
    ;;
run-rust)
    exec "$out/debug/raftmq-driver-rust"
    ;;
*)
    sed -n '2,5p' "${BASH_SOURCE[0]}" >&2
    exit 2
    ;;
esac
