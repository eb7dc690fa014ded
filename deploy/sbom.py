#!/usr/bin/env python3
"""sbom.py SBOM LICENSES [ROOT]: writes a CycloneDX SBOM of raftmq, and the license texts of its components.

The components are the crates of the released binary, the C and C++ libraries that these crates bundle, and the Debian
packages that own the programs and libraries under ROOT. DPKG_ROOT selects the system that has these packages.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

REPOSITORY = Path(__file__).resolve().parent.parent
CARGO_HOME = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
SYSTEM = Path(os.environ.get("DPKG_ROOT") or "/")
# The statically linked libraries whose version follows the "+" in the version of a crate: name, package URL, license.
BUNDLED = {
    "librocksdb-sys": ("rocksdb", "pkg:github/facebook/rocksdb@v{}", "Apache-2.0 OR GPL-2.0-only"),
    "tikv-jemalloc-sys": ("jemalloc", "pkg:github/jemalloc/jemalloc@{}", "BSD-2-Clause"),
}


def run(*command, **options):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, **options).stdout


def component(name, version, purl, license=None):
    licenses = {"licenses": [{"expression": license}]} if license else {}
    return {"type": "library", "name": name, "version": version, "purl": purl, **licenses}


def license_files(directory):
    files = (file for file in directory.glob("*") if file.is_file())
    return sorted(file for file in files if re.match("(?i)licen[cs]e|notice|copying", file.name))


def crates():
    """Yields each component of the binary with its license files."""
    tree = run(
        "cargo", "tree", "--locked", "--manifest-path", REPOSITORY / "Cargo.toml", "--package", "raftmq",
        "--features", "object-store", "--edges", "normal,no-proc-macro", "--prefix", "none",
        "--format", "{p}|{l}", check=True,
    )
    # cargo marks repeated crates with "(*)".
    for line in sorted(set(line.removesuffix(" (*)") for line in tree.splitlines() if line)):
        crate, license = line.split("|")
        name, version = crate.split()[:2]
        version = version.removeprefix("v")
        # The crates of this workspace are not in the registry.
        source = next(CARGO_HOME.glob(f"registry/src/*/{name}-{version}"), None)
        purl = f"pkg:cargo/{name}@{quote(version)}"
        license = re.sub(r"\s*/\s*", " OR ", license)
        yield component(name, version, purl, license), license_files(source) if source else []
        if name in BUNDLED:
            name, purl, license = BUNDLED[name]
            version = version.split("+")[1]
            # RocksDB is used under the Apache license, so its copy of the GPL does not apply.
            files = [file for file in license_files(source / name) if (name, file.name) != ("rocksdb", "COPYING")]
            yield component(name, version, purl.format(version), license), files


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
        purl = f"pkg:deb/debian/{name}@{quote(version)}?arch={machine}"
        yield component(name, version, purl), list((SYSTEM / "usr/share/doc" / name).glob("copyright"))


def notices(components):
    """Returns each distinct license text once, below the components that it applies to."""
    users = {}
    for entry, files in components:
        texts = [file.read_text(errors="replace").strip() for file in files]
        # Some crates name their license, but do not include its text.
        for text in texts or [f"License: {license['expression']}" for license in entry.get("licenses", [])]:
            users.setdefault(text, []).append(f"{entry['name']} {entry['version']}")
    rule = "=" * 80
    return "".join("\n".join([rule, *names, rule, text, "\n"]) for text, names in users.items())


def main():
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    sbom_path, licenses_path, *roots = map(Path, sys.argv[1:])
    components = [*crates(), *(packages(owners(roots[0].resolve())) if roots else [])]
    (product,) = (entry for entry, _ in components if entry["name"] == "raftmq")
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {**product, "type": "application"}},
        "components": [entry for entry, _ in components if entry is not product],
    }
    for path, text in (sbom_path, json.dumps(sbom, indent=1)), (licenses_path, notices(components)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


main()
