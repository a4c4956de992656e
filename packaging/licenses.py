#!/usr/bin/env python3
"""Prints the licenses of all libraries in the executable for a target. Usage: licenses.py TARGET"""

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

PREFIXES = ("LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE")


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments, "--features", "kubernetes", "--locked"], check=True, stdout=subprocess.PIPE, text=True).stdout


def license_texts(directory: Path) -> list[str]:
    files = sorted(path for path in directory.iterdir() if path.is_file() and path.name.upper().startswith(PREFIXES))
    return [path.read_text(errors="replace").strip() for path in files]


def main(target: str) -> None:
    tree = cargo("tree", "-p", "causeway", "--target", target, "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", target))

    print("Causeway contains these libraries. The source of each is published under its name and version.\n")
    users: dict[str, list[str]] = defaultdict(list)
    for package in sorted(metadata["packages"], key=lambda package: (package["name"], package["version"])):
        if package["source"] is None or (package["name"], "v" + package["version"]) not in linked:
            continue
        name = f"{package['name']} {package['version']}"
        print(f"{name}: {package['license']}  {package['repository'] or ''}".rstrip())
        for text in license_texts(Path(package["manifest_path"]).parent):
            users[text].append(name)
    for path in sorted(Path(metadata["workspace_root"], "client-agent/ui/vendor").glob("LICENSE-*")):
        users[path.read_text().strip()].append(path.name.removeprefix("LICENSE-") + " (web interface)")

    for text, names in users.items():
        print(f"\n{'=' * 80}\n{', '.join(names)}\n{'=' * 80}\n\n{text}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
