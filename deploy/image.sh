#!/usr/bin/env bash
# image.sh BINARY DIRECTORY [SYSROOT]: builds the root filesystem of the image in DIRECTORY. It contains the
# raftmq binary, its shared libraries, a shell for hooks and kubectl exec, and an SBOM (sbom.py).
# The shell and the libraries come from the Debian system in SYSROOT (sysroot.sh), or else from this machine.
# release.sh and the Dockerfile both run this script. Run the image with the entry point
# /usr/bin/raftmq as any non-root user. The broker writes only to /data.
set -euo pipefail

if [ $# -lt 2 ] || [ ! -x "$1" ]; then
    sed -n '2,6p' "${BASH_SOURCE[0]}" >&2
    exit 2
fi
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
binary=$1 root=$2 sysroot=${3:-}
uid=10001

# Starts from an empty directory, so that no file of an earlier build remains in the image.
rm -rf "$root"
mkdir -p "$root"/{usr/{bin,lib,lib64},etc,tmp,data}
# Uses Debian's merged /usr layout.
for directory in bin lib lib64; do ln -s usr/$directory "$root/$directory"; done
# World-writable, because some clusters assign an arbitrary user id.
chmod 1777 "$root"/{tmp,data}

install -m 755 "$binary" "$root/usr/bin/raftmq"
install -m 755 "$sysroot/bin/dash" "$root/usr/bin/sh"

ldd=(ldd)
[ -z "$sysroot" ] || ldd=("$sysroot/run" -E LD_TRACE_LOADED_OBJECTS=1)
# The loader prints libraries as "name => /path (address)", and itself as "/path (address)".
for program in "$root"/usr/bin/*; do
    libraries=$("${ldd[@]}" "$program")
    if grep 'not found' <<< "$libraries" >&2; then
        echo "image.sh: the libraries above, which $program needs, were not found" >&2
        exit 1
    fi
    grep --only-matching '/[^ ]*' <<< "$libraries" | while read -r library; do
        # The image has no ld.so.cache, so its loader searches only the standard directories.
        case $library in
        /lib* | /usr/lib*) destination=$library ;;
        *) destination=/usr/lib/${library##*/} ;;
        esac
        install -D -m 755 "$sysroot$library" "$root$destination"
    done
done

# The C library's resolver reads these files. The "files" and "dns" sources are built in.
echo "hosts: files dns" > "$root/etc/nsswitch.conf"
printf 'root:x:0:0:root:/:/usr/sbin/nologin\nraftmq:x:%s:%s:raftmq:/data:/bin/sh\n' $uid $uid \
    > "$root/etc/passwd"
printf 'root:x:0:\nraftmq:x:%s:\n' $uid > "$root/etc/group"
# Only the object store client connects to external servers and needs public CA certificates.
# The build machine's own bundle is not copied, because it also contains locally trusted CAs.
mkdir -p "$root/etc/ssl/certs"
awk 1 /usr/share/ca-certificates/mozilla/*.crt > "$root/etc/ssl/certs/ca-certificates.crt"
install -D -m 644 "$here/../LICENSE" "$root/usr/share/doc/raftmq/LICENSE"
DPKG_ROOT=$sysroot "$here/sbom.py" "$root/usr/share/sbom/raftmq.cdx.json" \
    "$root/usr/share/doc/raftmq/THIRD-PARTY-LICENSES" "$root"
du -sh "$root" | sed 's/^/image: /'
