#!/usr/bin/env python3
"""documents.py DESTINATION PATH...: copies files and directories of the checkout, and everything that they link to.

The copies keep their relative paths, so every link in a copied page works. Files that Git ignores are left out.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "scripts"))
from markdown_links import relative_links


def links(page):
    return [os.path.normpath(page.parent / link) for link in relative_links(page.read_text())]


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    destination = Path(sys.argv[1])
    listing = subprocess.check_output("git ls-files -z --cached --others --exclude-standard".split(), text=True)
    files = [file for file in listing.split("\0") if os.path.isfile(file)]
    pending = [(path, "the command line") for path in sys.argv[2:]]
    while pending:
        path, referrer = pending.pop()
        matches = [Path(file) for file in files if file == path or file.startswith(f"{path}/")]
        if not matches:
            sys.exit(f"documents.py: {referrer} refers to {path}, which is not in the checkout")
        for file in matches:
            copy = destination / file
            if not copy.exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, copy)
                copy.chmod(0o755 if os.access(file, os.X_OK) else 0o644)
                pending += [(link, file) for link in links(file)] if file.suffix == ".md" else []


main()
