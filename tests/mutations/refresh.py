#!/usr/bin/env python3
"""Carries the mutation patches over code that has moved, was renamed or was reformatted.

Usage: tests/mutations/refresh.py COMMIT [NAME...]

COMMIT is one to which its own patches apply. Each of their edits is located in the work tree by the tokens around it, so files, comments
and layout may have changed. Identifiers that were renamed near an edit are renamed in it, too. The lines `found by:` follow tests that
have moved. Afterwards, `run.sh` shows whether the patches compile and are still found.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from dataclasses import dataclass
from difflib import SequenceMatcher, unified_diff
from pathlib import Path

TOKEN = re.compile(r'''//[^\n]*|b?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'|\w+|\S''', re.S)
IDENTIFIER = re.compile(r"[A-Za-z_]\w*")
# Tokens on each side of an edit by which it is located, and from which renamed identifiers are learned.
SEARCH_WINDOW = 80
RENAME_WINDOW = 500
SHINGLE = 4


@dataclass
class Source:
    """A file as tokens, without comments and without the trailing commas that depend on the layout."""

    text: str
    words: list[str]
    spans: list[tuple[int, int]]

    @staticmethod
    def parse(text: str) -> "Source":
        found = [match for match in TOKEN.finditer(text) if not match[0].startswith("//")]
        following = [match[0] for match in found[1:]] + [""]
        found = [match for match, after in zip(found, following) if not (match[0] == "," and after in ")]}")]
        return Source(text, [match[0] for match in found], [match.span() for match in found])


@dataclass
class Edit:
    """Replaces the tokens from `start` to `end` by a text."""

    start: int
    end: int
    text: str


class Tree:
    """The Rust files of the work tree, with an index of their token sequences."""

    def __init__(self) -> None:
        paths = git("ls-files", "--cached", "--others", "--exclude-standard", "*.rs").split()
        self.files = {path: Source.parse(Path(path).read_text()) for path in paths if Path(path).exists()}
        self.index: dict[tuple[str, ...], list[tuple[str, int]]] = defaultdict(list)
        for path, source in self.files.items():
            for position in range(len(source.words)):
                self.index[tuple(source.words[position : position + SHINGLE])].append((path, position))

    def locate(self, old: Source, position: int) -> tuple[str, int]:
        """Returns the file and the approximate position whose surroundings are most like those of an old position."""
        votes: Counter[tuple[str, int]] = Counter()
        for start in range(max(position - SEARCH_WINDOW, 0), position + SEARCH_WINDOW):
            places = self.index.get(tuple(old.words[start : start + SHINGLE]), [])
            if 0 < len(places) <= 50:
                weight = 1 / len(places) / (1 + abs(start - position) / 20)
                for path, found in places:
                    for shift in (-1, 0, 1):
                        votes[path, (found - start + position) // 10 + shift] += weight * (1 if shift else 1.1)
        if not votes:
            raise LookupError("the code around an edit is gone")
        path, bucket = votes.most_common(1)[0][0]
        return path, bucket * 10 + 5

    def locate_test(self, target: str, old_name: str) -> tuple[str, str]:
        """Returns the test executable and the full name of a test. Of several functions with its name, the most similar one is taken."""
        name = old_name.rpartition("::")[2]
        found = []
        for path, source in self.files.items():
            if match := re.search(rf"^( *)(?:pub )?(?:async )?fn {name}\(\)", source.text, re.M):
                inline = re.findall(r"^mod (\w+) \{", source.text[: match.start()], re.M)[-1:] if match[1] else []
                executable, modules = test_target(Path(path))
                found.append((executable, "::".join([*modules, *inline, name])))
        if not found:
            raise LookupError(f"no test is called {name}")
        return max(found, key=lambda entry: SequenceMatcher(None, " ".join(entry), f"{target} {old_name}").ratio())


def git(*arguments: str, **options: object) -> str:
    return subprocess.run(["git", *arguments], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def test_target(path: Path) -> tuple[str, list[str]]:
    """Returns the name that run.sh has for the test executable of a file, and the file's module path."""
    package = next(directory for directory in path.parents if (directory / "Cargo.toml").exists())
    kind, *parts = path.relative_to(package).with_suffix("").parts
    modules = [part for part in parts if part not in ("lib", "main")]
    if kind == "tests":
        return modules[0], modules[1:]
    # In the package of the system tests, each directory is an executable.
    if package.name == "tests":
        return kind, modules
    return re.search(r'^name = "(?:causeway-)?(.*)"', (package / "Cargo.toml").read_text(), re.M)[1], modules


def edits_between(old: Source, mutated: Source) -> list[Edit]:
    same = len(os.path.commonprefix([old.words, mutated.words]))
    tail = len(os.path.commonprefix([old.words[same:][::-1], mutated.words[same:][::-1]]))
    before, after = old.words[same : len(old.words) - tail], mutated.words[same : len(mutated.words) - tail]
    edits = []
    for kind, start, end, first, last in SequenceMatcher(None, before, after, autojunk=False).get_opcodes():
        if kind != "equal":
            text = mutated.text[mutated.spans[same + first][0] : mutated.spans[same + last - 1][1]] if last > first else ""
            edits.append(Edit(same + start, same + end, text))
    return edits


def carry(edit: Edit, old: Source, tree: Tree) -> tuple[str, Edit]:
    """Returns the file that now has the code of an edit, and the edit in its terms."""
    path, center = tree.locate(old, edit.start)
    new = tree.files[path]
    old_offset, new_offset = max(edit.start - RENAME_WINDOW, 0), max(center - RENAME_WINDOW, 0)
    before = old.words[old_offset : edit.end + RENAME_WINDOW]
    after = new.words[new_offset : center + edit.end - edit.start + RENAME_WINDOW]

    positions: dict[int, int] = {}
    for kind, start, end, first, last in SequenceMatcher(None, before, after, autojunk=False).get_opcodes():
        if kind == "equal" or end - start == last - first:
            positions.update(zip(range(old_offset + start, old_offset + end), range(new_offset + first, new_offset + last)))

    # The nearest use of an identifier decides what it is called now.
    names = {}
    for position in sorted(positions, key=lambda position: -abs(position - edit.start)):
        if IDENTIFIER.fullmatch(new.words[positions[position]]):
            names[old.words[position]] = new.words[positions[position]]
    text = TOKEN.sub(lambda match: names.get(match[0], match[0]) if IDENTIFIER.fullmatch(match[0]) else match[0], edit.text)

    def boundary(position: int) -> int:
        if position in positions:
            return positions[position]
        if position - 1 in positions:
            return positions[position - 1] + 1
        raise LookupError(f"the code at an edit has changed in {path}: {' '.join(old.words[position - 6 : position + 6])}")

    start = boundary(edit.start)
    if edit.end == edit.start:
        return path, Edit(start, start, text)
    return path, Edit(start, positions[edit.end - 1] + 1 if edit.end - 1 in positions else boundary(edit.end), text)


def mutate(source: Source, edits: list[Edit]) -> str:
    text = source.text
    for edit in sorted(edits, key=lambda edit: -edit.start):
        if edit.end > edit.start:
            start, end = source.spans[edit.start][0], source.spans[edit.end - 1][1]
        else:
            start = end = source.spans[edit.start - 1][1]
        text = f"{text[:start]} {edit.text} {text[end:]}"
    formatted = subprocess.run(["rustfmt", "--edition", "2024"], input=text, capture_output=True, text=True)
    if formatted.returncode:
        raise LookupError(f"the result does not parse:\n{formatted.stderr[:600]}")
    return formatted.stdout


def mutated_files(commit: str, patch: str) -> list[tuple[Source, Source]]:
    """Returns each file that a patch changes, without it and with it."""
    with tempfile.TemporaryDirectory() as directory:
        environment = {**os.environ, "GIT_INDEX_FILE": f"{directory}/index"}
        git("read-tree", commit, env=environment)
        git("apply", "--cached", input=patch, env=environment)
        paths = re.findall(r"^\+\+\+ b/(.*)", patch, re.M)
        texts = [(git("show", f"{commit}:{path}"), git("show", f":{path}", env=environment)) for path in paths]
    return [(Source.parse(old), Source.parse(mutated)) for old, mutated in texts]


def refresh(commit: str, path: Path, tree: Tree) -> None:
    patch = git("show", f"{commit}:{path}")
    edits: dict[str, list[Edit]] = defaultdict(list)
    for old, mutated in mutated_files(commit, patch):
        for edit in edits_between(old, mutated):
            file, carried = carry(edit, old, tree)
            edits[file].append(carried)

    # The description is that of the work tree, where a renamed test can be corrected by hand.
    description = path.read_text().partition("diff --git")[0]
    result = re.sub(
        r"^found by: (\S+) (\S+)",
        lambda match: "found by: " + " ".join(tree.locate_test(match[1], match[2])),
        description,
        flags=re.M,
    )
    for file in sorted(edits):
        before, after = tree.files[file].text, mutate(tree.files[file], edits[file])
        lines = unified_diff(before.splitlines(True), after.splitlines(True), f"a/{file}", f"b/{file}", n=2)
        result += f"diff --git a/{file} b/{file}\n" + "".join(lines)
    path.write_text(result)


def main(commit: str, names: list[str]) -> int:
    os.chdir(Path(__file__).resolve().parents[2])
    tree = Tree()
    directory = Path("tests/mutations")
    failures = 0
    for path in [directory / f"{name}.patch" for name in names] or sorted(directory.glob("*.patch")):
        try:
            refresh(commit, path, tree)
        except LookupError as error:
            print(f"{path.stem} must be refreshed by hand: {error}")
            failures += 1
    return 1 if failures else 0


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1], sys.argv[2:]))
