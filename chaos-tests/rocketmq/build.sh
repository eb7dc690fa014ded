#!/bin/sh
# Downloads the Apache RocketMQ servers into $SERVERS_OUT/lib. SERVERS_OUT defaults to `target` in
# this script's directory. Does nothing if the download is newer than pom.xml.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
out=${SERVERS_OUT:-$here/target}
mkdir -p "$out"
out=$(cd "$out" && pwd)

exec 9>"$out/.build.lock"
flock 9

if [ -e "$out/complete" ] && [ ! "$here/pom.xml" -nt "$out/complete" ]; then
    exit 0
fi
rm -rf "$out/complete" "$out/lib"
MAVEN_OPTS="${MAVEN_OPTS:--Xmx256m -XX:+UseSerialGC -XX:TieredStopAtLevel=1}"
export MAVEN_OPTS
nice mvn --batch-mode --quiet -Dstyle.color=never --file "$here/pom.xml" \
    -Dservers.out="$out" package >&2
touch "$out/complete"
