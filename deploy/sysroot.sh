#!/usr/bin/env bash
# sysroot.sh MACHINE DIRECTORY: unpacks the current C library and shell of Debian 12 for x86_64 or aarch64 into
# DIRECTORY, on a machine of either kind. `DIRECTORY/run PROGRAM ARGUMENT...` then runs a program with that library
# under qemu-user, and `DPKG_ROOT=DIRECTORY dpkg-query` describes the packages.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"
machine=$1 sysroot=$2

# This variant runs no installation scripts, so it needs neither root nor an emulator.
mmdebstrap --quiet --mode=chrootless --variant=extract --skip=check/chrootless,check/qemu,essential/unlink,cleanup/apt \
    --architectures="$(debian_architecture "$machine")" --include=libc6,dash bookworm "$sysroot"
# An absolute link would point to this machine's file.
find "$sysroot"/lib* -lname '/*' | while read -r link; do
    ln --symbolic --relative --force "$sysroot$(readlink "$link")" "$link"
done

for package in "$sysroot"/var/cache/apt/archives/*.deb; do
    printf '%s\nStatus: install ok installed\n\n' "$(dpkg-deb --field "$package")" >> "$sysroot/var/lib/dpkg/status"
    dpkg-deb --fsys-tarfile "$package" | tar --list | sed '1d; s/^\.//' \
        > "$sysroot/var/lib/dpkg/info/$(dpkg-deb --field "$package" Package).list"
done

# Without a cache of its own, the loader would read this machine's.
touch "$sysroot/etc/ld.so.cache"
printf '#!/bin/sh\nexec qemu-%s -L "%s" "$@"\n' "$machine" "$sysroot" > "$sysroot/run"
chmod +x "$sysroot/run"
