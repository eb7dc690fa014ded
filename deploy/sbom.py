#!/usr/bin/env python3
"""sbom.py FILE [ROOT]: writes a CycloneDX SBOM of raftmq to FILE.

It lists the crates of the binary built with $FEATURES, and the Debian packages that own the programs and libraries
under ROOT. RocksDB is linked statically, and is listed as the crate librocksdb-sys, whose version includes RocksDB's.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent


def run(*command, **options):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, **options).stdout


def crates():
    tree = run(
        "cargo", "tree", "--locked", "--manifest-path", REPOSITORY / "Cargo.toml", "--package", "raftmq",
        "--features", os.environ.get("FEATURES", ""), "--edges", "normal,no-proc-macro", "--prefix", "none",
        "--format", "{p}|{l}", check=True,
    )
    # cargo marks repeated crates with "(*)".
    for line in sorted(set(line.removesuffix(" (*)") for line in tree.splitlines() if line)):
        crate, licence = line.split("|")
        name, version = crate.split()[:2]
        version = version.removeprefix("v")
        licence = re.sub(r"\s*/\s*", " OR ", licence)
        yield {
            "type": "library",
            "name": name,
            "version": version,
            "purl": f"pkg:cargo/{name}@{version}",
            "licenses": [{"expression": licence}],
        }


def owners(root):
    files = [file.relative_to(root) for file in (root / "usr").rglob("*") if file.is_file()]
    # Debian records some paths without /usr, so both forms are queried and errors for unknown paths are ignored.
    names = [name for file in files for name in (f"/{file}", f"/{file.relative_to('usr')}")]
    found = run("dpkg-query", "--search", *names, stderr=subprocess.DEVNULL)
    return {line.split(": ")[0] for line in found.splitlines() if not line.startswith("diversion")}


def packages(names):
    form = "${Package} ${Version} ${Architecture}\n"
    shown = run("dpkg-query", "--show", f"--showformat={form}", *sorted(names), check=True)
    for line in shown.splitlines():
        name, version, machine = line.split()
        purl = f"pkg:deb/debian/{name}@{version}?arch={machine}"
        yield {"type": "library", "name": name, "version": version, "purl": purl}


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    path, *roots = map(Path, sys.argv[1:])
    components = [*crates(), *(packages(owners(roots[0].resolve())) if roots else [])]
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": components}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(sbom, indent=1))
    print(f"{len(components)} crates and packages are listed in {path}")


main()
