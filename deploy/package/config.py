#!/usr/bin/env python3
"""config.py SERVER FILE COMMAND...: prints FILE, followed by all other settings of the server as comments.

COMMAND runs the binary. The names, descriptions and defaults come from its --help and --print-config, so they cannot
become outdated.
"""

import re
import subprocess
import sys
import textwrap
from pathlib import Path


def run(*arguments):
    # The empty environment keeps RAFTMQ_* variables from changing the defaults.
    return subprocess.run(arguments, stdout=subprocess.PIPE, text=True, check=True, env={}).stdout


def settings(usage):
    """Yields the key, the name of the value, the description, the default and the choices of each setting."""
    options = usage.split("\nOptions:\n")[1].split("\nCommon options:\n")[0]
    for flag, value, text in re.findall(r"^ {6}--([\w-]+)\W+([^>\n]+)>\]?\n((?: {10}.*\n|\n)+)", options, re.M):
        if flag != "config":
            description, default = re.match(r"(.*?) \[default: (.*?)\]", " ".join(text.split())).groups()
            yield flag.replace("-", "_"), value, description, default, re.findall(r"^ +- ([\w-]+):", text, re.M)


def main():
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    server, path, *command = sys.argv[1:]
    head = Path(path).read_text()
    defaults = dict(line.split(" = ", 1) for line in run(*command, server, "--print-config").splitlines())
    known = list(settings(run(*command, server, "--help")))
    if missing := defaults.keys() - {key for key, *_ in known}:
        sys.exit(f"config.py: the output of `raftmq {server} --help` does not describe {sorted(missing)}")

    print(head, end="")
    for key, value, description, default, choices in known:
        if re.search(f"^{key} = ", head, re.M):
            continue
        text = f"{description}." + (f" Values: {', '.join(choices)}." if choices else "")
        example = defaults.get(key, "")
        # A default such as "none" or "same as client_listen" is not a valid value, so a placeholder is shown.
        if example.strip('"') != default:
            text += f" Default: {default}."
            example = f'["{value}"]' if example.startswith("[") else value if value == "PORT" else f'"{value}"'
        comment = textwrap.fill(text, 100, initial_indent="# ", subsequent_indent="# ")
        print(f"\n{comment}\n#{key} = {example}")


main()
