#!/usr/bin/env bash
# `make release`: builds raftmq for this machine's architecture, and writes the archive, the Debian
# package, the OCI image, the chart, the SBOM and their checksums to target/release-VERSION.
# docs/internals/releasing.md describes the release procedure.
#
#   BINARY=             package this binary instead of building one
#   OUT=                write to this directory, which must not exist
#   SOURCE_DATE_EPOCH=  the time of all packaged files (default: that of the last commit)
#   MAINTAINER=         the name and address in the Debian package

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

# Fails if the binary needs a shared library other than those of glibc, libgcc and libstdc++.
check_binary() {
    local others
    others=$(readelf --dynamic "$binary" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' |
        sed -E '/^(lib(c|m|dl|rt|pthread|gcc_s|stdc\+\+)|ld-linux-.*)\.so/d')
    [ -z "$others" ] || fail "$binary is not self-contained, because it needs ${others//$'\n'/, };" \
        "build it with ROCKSDB_COMPILE=1"
    [ "$("$binary" --version)" = "raftmq $version" ] || fail "$binary is not raftmq $version"
    echo "the binary needs $(newest_symbol_version "$binary" GLIBC) and $(newest_symbol_version "$binary" GLIBCXX)"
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
        deploy/package/config.py "$tree/bin/raftmq" $server deploy/package/etc/$server.toml \
            > "$tree/etc/raftmq/$server.toml"
    done

    "$tree/bin/raftmq" completions bash > "$tree/share/bash-completion/completions/raftmq"
    "$tree/bin/raftmq" completions zsh > "$tree/share/zsh/site-functions/_raftmq"
    "$tree/bin/raftmq" completions fish > "$tree/share/fish/vendor_completions.d/raftmq.fish"
    "$tree/bin/raftmq" man --dir "$tree/share/man/man1" > /dev/null
    gzip -9 --no-name "$tree"/share/man/man1/*

    deploy/package/documents.py "$tree/share/doc/raftmq" README*.md CHANGELOG.md SECURITY.md LICENSE docs examples \
        grafana/{alerts.yml,dashboards} deploy/{chart.sh,compose,helm,kubernetes,restore.yaml,security.env}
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
    local root=$work/debian/raftmq architecture depends
    local maintainer=${MAINTAINER:-RaftMQ maintainers <maintainers@raftmq.invalid>}
    architecture=$(dpkg --print-architecture)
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

    # dpkg-shlibdeps requires a source package's control file, but needs nothing from it.
    touch "$work/debian/control"
    depends=$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/raftmq")
    {
        echo "Package: raftmq"
        echo "Version: $version"
        echo "Architecture: $architecture"
        echo "Maintainer: $maintainer"
        echo "Installed-Size: $(find "$root" -type f -printf '%s\n' |
            awk '{ kib += int($1 / 1024) + 1 } END { print kib }')"
        sed "s/@LIBRARIES@/${depends#*=}/" deploy/package/debian/control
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
    deploy/image.sh "$binary" "$work/image"
    pack "$work/image" . > "$work/layer.tar"
    umoci init --layout "$layout"
    umoci new --image "$image"
    umoci raw add-layer --image "$image" --history.created "$created" \
        --history.created_by "make release" "$work/layer.tar"
    umoci config --image "$image" --no-history --created "$created" --config.user 10001:10001 \
        --config.workingdir /data --config.entrypoint /usr/bin/raftmq --config.env PATH=/usr/bin \
        --config.cmd dev --config.env RAFTMQ_DEV_LISTEN=0.0.0.0 \
        --config.exposedports 8081/tcp --config.exposedports 5672/tcp --config.exposedports 8184/tcp \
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
    pack "$work/chart" --mode=u=rwX,go=rX raftmq | gzip --no-name > "$out/raftmq-$version.tgz"
}

scripts/setup.sh release
export LC_ALL=C
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
[ -n "$SOURCE_DATE_EPOCH" ] || fail "\`make release\` needs a Git checkout"
version=$(workspace_version)
machine=$(uname -m)
destination=${OUT:-$CARGO_TARGET_DIR/release-$version}
[ ! -e "${OUT:-}" ] || fail "$OUT already exists"

[ -n "${BINARY:-}" ] || step "compiling the binary" "up to an hour the first time" build_dist
binary=${BINARY:-$CARGO_TARGET_DIR/dist/raftmq}
[ -x "$binary" ] || fail "$binary is not an executable"
check_binary

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/tree out=$work/out
mkdir "$out"
for part in tree archive deb image chart; do
    step "$part" "under 2 min" "build_$part"
done
(cd "$out" && sha256sum -- raftmq* > SHA256SUMS)

# A failed run leaves the previous artifacts in place.
rm -rf "$destination"
mkdir -p "$(dirname "$destination")"
mv "$out" "$destination"
du --apparent-size --human-readable "$destination"/*
