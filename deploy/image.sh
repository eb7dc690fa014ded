#!/usr/bin/env bash
# image.sh BINARY DIRECTORY: builds the root filesystem of the image in DIRECTORY. It contains the
# raftmq binary, its shared libraries, a shell for hooks and kubectl exec, and an SBOM (sbom.py).
# The libraries are copied from the build machine, so they always match the binary.
# release.sh and the Dockerfile both run this script. Run the image with the entry point
# /usr/bin/raftmq as any non-root user. The broker writes only to /data.
set -euo pipefail

if [ $# -ne 2 ] || [ ! -x "$1" ]; then
    sed -n '2,6p' "${BASH_SOURCE[0]}" >&2
    exit 2
fi
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
binary=$1 root=$2
uid=10001

# Starts from an empty directory, so that no file of an earlier build remains in the image.
rm -rf "$root"
mkdir -p "$root"/{usr/bin,etc,tmp,data}
ln -s usr/bin "$root/bin"
# World-writable, because some clusters assign an arbitrary user id.
chmod 1777 "$root"/{tmp,data}

install -m 755 "$binary" "$root/usr/bin/raftmq"
install -m 755 "$(readlink -f "$(command -v dash || command -v sh)")" "$root/usr/bin/sh"

"$here/libraries.sh" "$root" "$root/usr/bin/raftmq" "$root/usr/bin/sh"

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
"$here/sbom.py" "$root/usr/share/sbom/raftmq.cdx.json" "$root/usr/share/doc/raftmq/THIRD-PARTY-LICENSES" "$root"

# Verifies that no library is missing. chroot requires root.
if [ "$(id -u)" -eq 0 ]; then chroot --userspec=12345:0 "$root" /usr/bin/raftmq --version; fi
du -sh "$root" | sed 's/^/image: /'
