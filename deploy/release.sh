#!/usr/bin/env bash
# `make release`: builds raftmq for x86-64 and arm64, and writes the archives, the Debian packages, the OCI
# images, the SBOMs, the chart and their checksums to target/release-VERSION.
# deploy/README.md describes the release procedure.
#
#   MACHINES=           the architectures (default: "x86_64 aarch64")
#   BINARY=             package this binary instead of building one; MACHINES defaults to this machine
#   IMAGE=              the image repository that the chart installs by default (default: raftmq)
#   OUT=                write to this directory, which must not exist
#   SOURCE_DATE_EPOCH=  the time of all packaged files (default: that of the last commit)
#   MAINTAINER=         the name and address in the Debian package

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

# Fails if the binary needs anything but glibc $OLDEST_GLIBC.
check_binary() {
    local others newest
    others=$(readelf --dynamic "$binary" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' |
        sed -E '/^(lib(c|m|dl|rt|pthread|util)|ld-linux-.*)\.so/d')
    [ -z "$others" ] || fail "$binary is not portable, because it needs ${others//$'\n'/, }; omit BINARY to build one"
    newest=$(readelf --version-info "$binary" | sed -n 's/.*Name: GLIBC_\([0-9.]*\) .*/\1/p' | sort -V | tail -n 1)
    dpkg --compare-versions "$newest" le $OLDEST_GLIBC ||
        fail "$binary needs glibc $newest instead of $OLDEST_GLIBC; omit BINARY to build one"
    [ "$(raftmq --version)" = "raftmq $version" ] || fail "$binary is not raftmq $version for $machine"
}

# Runs the binary, which may be for another architecture.
raftmq() {
    "$work/sysroot/run" "$binary" "$@"
}

# pack DIRECTORY ARGUMENT...: writes a tar file that depends only on names, modes and contents.
pack() {
    tar --create --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
        --directory "$@"
}

# Writes the files that the archive and the Debian package share to $tree.
build_tree() {
    local unit server
    install -D "$binary" "$tree/bin/raftmq"
    mkdir -p "$tree"/{etc/raftmq,lib/systemd/system} \
        "$tree"/share/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}

    for unit in deploy/package/systemd/*.service; do
        cat "$unit" deploy/package/systemd/hardening.conf > "$tree/lib/systemd/system/${unit##*/}"
    done
    install -m 644 deploy/package/systemd/*.timer "$tree/lib/systemd/system"
    install -D -m 644 deploy/package/systemd/sysusers.conf "$tree/lib/sysusers.d/raftmq.conf"
    install -D -m 644 deploy/package/systemd/tmpfiles.conf "$tree/lib/tmpfiles.d/raftmq.conf"

    install -m 644 deploy/package/etc/*.env "$tree/etc/raftmq"
    for server in broker namesrv; do
        deploy/package/config.py $server deploy/package/etc/$server.toml "$work/sysroot/run" "$tree/bin/raftmq" \
            > "$tree/etc/raftmq/$server.toml"
    done

    raftmq completions bash > "$tree/share/bash-completion/completions/raftmq"
    raftmq completions zsh > "$tree/share/zsh/site-functions/_raftmq"
    raftmq completions fish > "$tree/share/fish/vendor_completions.d/raftmq.fish"
    raftmq man --dir "$tree/share/man/man1" > /dev/null
    gzip -9 --no-name "$tree"/share/man/man1/*

    deploy/package/documents.py "$tree/share/doc/raftmq" README*.md CHANGELOG.md SECURITY.md LICENSE docs examples \
        grafana/{alerts.yml,dashboards} deploy/{chart.sh,compose,helm,kubernetes,load-balancer,restore.yaml,security.env}
    deploy/sbom.py "$out/raftmq-$version-$machine.cdx.json" "$tree/share/doc/raftmq/THIRD-PARTY-LICENSES"
}

build_archive() {
    local name=raftmq-$version-$machine-linux
    cp -a "$tree" "$work/$name"
    sed -i 's#=/usr/bin/raftmq#=/usr/local/bin/raftmq#' "$work/$name"/lib/systemd/system/*.service
    ln -s share/doc/raftmq/LICENSE "$work/$name"
    pack "$work" "$name" | gzip --no-name > "$out/$name.tar.gz"
}

build_deb() {
    local root=$work/debian/raftmq
    local maintainer=${MAINTAINER:-RaftMQ maintainers <maintainers@raftmq.invalid>}
    mkdir -p "$root"/{DEBIAN,usr}
    cp -a "$tree/etc" "$root"
    cp -a "$tree"/{bin,lib,share} "$root/usr"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    install -m 755 deploy/package/debian/{postinst,prerm,postrm} "$root/DEBIAN"
    install -D -m 644 deploy/package/debian/needrestart.conf "$root/etc/needrestart/conf.d/raftmq.conf"
    install -D -m 644 deploy/package/debian/lintian-overrides "$root/usr/share/lintian/overrides/raftmq"
    install -m 644 deploy/package/debian/copyright "$root/usr/share/doc/raftmq"
    printf 'raftmq (%s) stable; urgency=medium\n\n  * See CHANGELOG.md in this directory.\n\n -- %s  %s\n' \
        "$version" "$maintainer" "$(date --utc --rfc-email --date "@$SOURCE_DATE_EPOCH")" |
        gzip -9 --no-name > "$root/usr/share/doc/raftmq/changelog.gz"

    {
        echo "Package: raftmq"
        echo "Version: $version"
        echo "Architecture: $architecture"
        echo "Maintainer: $maintainer"
        echo "Installed-Size: $(find "$root" -type f -printf '%s\n' |
            awk '{ kib += int($1 / 1024) + 1 } END { print kib }')"
        sed "s/@GLIBC@/$OLDEST_GLIBC/" deploy/package/debian/control
    } > "$root/DEBIAN/control"
    find "$root/etc" -type f -printf '/etc/%P\n' | sort > "$root/DEBIAN/conffiles"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
    find "$root" -exec touch --no-dereference --date "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Zxz --build "$root" "$out/raftmq_${version}_$architecture.deb" > /dev/null
}

# Keep the image's configuration in line with the Dockerfile.
build_image() {
    local layout=$work/oci image=$work/oci:$version label=--config.label=org.opencontainers.image
    local created name manifest
    created=$(date --utc --date "@$SOURCE_DATE_EPOCH" +%FT%TZ)
    deploy/image.sh "$binary" "$work/image" "$work/sysroot"
    pack "$work/image" . > "$work/layer.tar"
    umoci init --layout "$layout"
    umoci new --image "$image"
    umoci raw add-layer --image "$image" --history.created "$created" \
        --history.created_by "make release" "$work/layer.tar"
    umoci config --image "$image" --no-history --created "$created" --architecture "$architecture" \
        --config.user 10001:10001 --config.workingdir /data --config.entrypoint /usr/bin/raftmq \
        --config.cmd dev --config.env PATH=/usr/bin --config.env RAFTMQ_DEV_LISTEN=0.0.0.0 \
        --config.exposedports={5672,8081,8184,9876,10911}/tcp \
        "$label.title=RaftMQ" "$label.description=Raft-replicated message broker for RocketMQ clients" \
        "$label.licenses=Apache-2.0" "$label.version=$version" "$label.created=$created" \
        "$label.revision=$(git describe --always --abbrev=40 --dirty --exclude '*')"
    umoci gc --layout "$layout"

    # containerd takes the image's name from an annotation, and Docker's classic image store reads only
    # manifest.json. Both need the normalized form of "raftmq:VERSION", which skopeo derives.
    skopeo --insecure-policy copy --quiet "oci:$image" "docker-archive:$work/docker.tar:raftmq:$version"
    name=$(tar --extract --to-stdout --file "$work/docker.tar" manifest.json | jq -r '.[0].RepoTags[0]')
    manifest=$layout/blobs/$(jq -r '.manifests[0].digest | sub(":"; "/")' "$layout/index.json")
    jq -c --arg name "$name" 'def blob: "blobs/" + (.digest | sub(":"; "/"));
        [{Config: (.config | blob), RepoTags: [$name], Layers: (.layers | map(blob))}]' \
        "$manifest" > "$layout/manifest.json"
    jq -c --arg name "$name" '.manifests[0].annotations["io.containerd.image.name"] = $name' \
        "$layout/index.json" > "$work/index.json"
    mv "$work/index.json" "$layout"
    pack "$layout" --mode=u=rwX,go=rX blobs index.json manifest.json oci-layout \
        > "$out/raftmq-$version-$machine.oci.tar"
}

# A packaged chart is a tar file of the chart's directory, so building it needs no Helm.
build_chart() {
    deploy/chart.sh "$work/chart/raftmq"
    sed -i "s#^  repository: raftmq\$#  repository: ${IMAGE:-raftmq}#" "$work/chart/raftmq/values.yaml"
    pack "$work/chart" --mode=u=rwX,go=rX raftmq | gzip --no-name > "$out/raftmq-$version.tgz"
}

scripts/setup.sh release
export LC_ALL=C
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
[ -n "$SOURCE_DATE_EPOCH" ] || fail "\`make release\` needs a Git checkout"
version=$(workspace_version)
destination=${OUT:-$CARGO_TARGET_DIR/release-$version}
[ ! -e "${OUT:-}" ] || fail "$OUT already exists"
machines=${MACHINES:-${BINARY:+$(uname -m)}}

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
umask 022
out=$scratch/out
mkdir "$out"
for machine in ${machines:-x86_64 aarch64}; do
    architecture=$(debian_architecture "$machine")
    [ -n "${BINARY:-}" ] || step "compiling for $machine" "20 to 95 min the first time" build_dist "$machine"
    binary=${BINARY:-$(dist_binary "$machine")}
    [ -x "$binary" ] || fail "$binary is not an executable"
    work=$scratch/$machine
    tree=$work/tree
    mkdir "$work"
    deploy/sysroot.sh "$machine" "$work/sysroot"
    check_binary
    for part in tree archive deb image; do
        # The SBOM lists the crates of this target.
        CARGO_BUILD_TARGET=$machine-unknown-linux-gnu step "$part for $machine" "under 2 min" "build_$part"
    done
done
build_chart
(cd "$out" && sha256sum -- raftmq* > SHA256SUMS)

# A failed run leaves the previous artifacts in place.
rm -rf "$destination"
mkdir -p "$(dirname "$destination")"
mv "$out" "$destination"
du --apparent-size --human-readable "$destination"/*
