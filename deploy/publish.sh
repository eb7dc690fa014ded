#!/usr/bin/env bash
# publish.sh RELEASE IMAGE CHARTS: pushes the images that `make release IMAGE=IMAGE` wrote to the directory RELEASE,
# as one image IMAGE:VERSION for all architectures, and the chart as oci://CHARTS/raftmq. Log in first, with
# `buildah login` and `helm registry login`.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"
[ $# -eq 3 ] || fail "usage: publish.sh RELEASE IMAGE CHARTS"
release=$1 image=$2 charts=$3
version=$(workspace_version)
chart=$release/raftmq-$version.tgz

(cd "$release" && sha256sum --quiet --check SHA256SUMS)
helm show values "$chart" | grep --line-regexp --fixed-strings "  repository: $image" > /dev/null ||
    fail "the chart in $release does not install $image; build it with \`make release IMAGE=$image\`"

storage=$(mktemp -d)
trap 'rm -rf "$storage"' EXIT
manifest() { buildah --storage-driver vfs --root "$storage" manifest "$@"; }
manifest create raftmq
for machine in x86_64 aarch64; do
    manifest add raftmq "oci-archive:$release/raftmq-$version-$machine.oci.tar"
done
manifest push --quiet --all raftmq "docker://$image:$version"
# The chart is last, so that it never refers to a missing image.
helm push "$chart" "oci://$charts"
