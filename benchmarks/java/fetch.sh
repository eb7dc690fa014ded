#!/usr/bin/env bash
# fetch.sh PROFILE DIRECTORY: downloads the libraries of one profile of pom.xml into DIRECTORY/lib.
# It does nothing if pom.xml has not changed since the last download.
set -euo pipefail
pom=$(dirname "${BASH_SOURCE[0]}")/pom.xml

if cmp -s "$pom" "$2/fetched.xml"; then exit; fi
rm -rf "${2:?}/lib"
MAVEN_OPTS=${MAVEN_OPTS:--XX:TieredStopAtLevel=1} mvn --batch-mode --quiet -Dstyle.color=never \
    --file "$pom" --activate-profiles "$1" -DincludeScope=runtime -DoutputDirectory="$2/lib" \
    dependency:copy-dependencies >&2
cp "$pom" "$2/fetched.xml"
