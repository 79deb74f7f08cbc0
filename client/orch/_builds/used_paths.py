"""Finds the part of a named build context that a Dockerfile copies, so that the rest is not sent to the node.

BuildKit also transfers only the paths that a build uses. This is what makes a large directory usable as a context.
Only plain COPY lines select a part. Any other use of the context selects everything.
"""

from __future__ import annotations

import os
import posixpath
import re

from orch_model.builds.dockerfile import mount_specs
from orch_model.builds.dockerfile.parser import Instruction, parse
from orch_model.builds.errors import DockerfileError
from orch_model.builds.file_patterns import component_regex

_PLAIN_WORD = re.compile(r"[\w./*?+@:,=-]+")
#: A variable, a quote or an escape character can hide a reference to a context.
_INDIRECT = frozenset("$\"'\\`")
#: The limit that Linux applies to one lookup; see path_resolution(7).
_LINKS_MAX = 40


def copied_patterns(dockerfile: str, name: str) -> list[str] | None:
    """Returns the sources of every ``COPY --from=name``, or None if the build may read other parts of that context."""
    try:
        instructions = parse(dockerfile).instructions
    except DockerfileError:
        return None  # the node reports it
    patterns: list[str] = []
    for item in instructions:
        if item.keyword == "COPY" and item.flags.get("from", "").lower() == name.lower():
            if item.json_form or "**" in item.text or not all(map(_PLAIN_WORD.fullmatch, item.args)):
                return None
            patterns += item.args[:-1]
        elif _may_read(item, name):
            return None
    return patterns or None


def _may_read(item: Instruction, name: str) -> bool:
    if item.keyword == "ONBUILD":
        return "from=" in item.text.lower()
    base = item.args[0] if item.keyword == "FROM" else ""
    words = (base, item.flags.get("from", ""), *item.repeated.get("mount", ()))
    sources = (source.lower() for source in (base, *mount_specs.origins(item)))
    return name.lower() in sources or not _INDIRECT.isdisjoint("".join(words))


class UsedPaths:
    """The paths that patterns match, everything below them, and the directories and symbolic links that lead to them.

    Links resolve as they do on the node: with the context as the root.

    Args:
        directory: the context.
        patterns: sources of COPY, relative to the context.
    """

    def __init__(self, directory: str, patterns: list[str]) -> None:
        self._directory = directory
        self._traversed: set[str] = set()
        self._matched: set[str] = set()
        for pattern in patterns:
            paths = {""}
            for part in pattern.split("/"):
                paths = {self._resolve(path, name) for path in paths for name in self._names(path, part)}
            self._matched |= paths

    def __contains__(self, path: object) -> bool:
        ancestor = str(path)
        while ancestor and ancestor not in self._matched:
            ancestor = posixpath.dirname(ancestor)
        return ancestor in self._matched or path in self._traversed

    def _names(self, path: str, pattern: str) -> list[str]:
        if "*" not in pattern and "?" not in pattern:
            return [pattern]
        try:
            return list(filter(component_regex(pattern).match, os.listdir(f"{self._directory}/{path}")))
        except (OSError, ValueError):
            return []  # the listing reports unreadable directories, and the node reports invalid patterns

    def _resolve(self, path: str, name: str) -> str:
        """Resolves a directory entry to its final path, recording each path along the way."""
        pending = [name]
        links = 0
        while pending and links <= _LINKS_MAX:
            name = pending.pop()
            if name == "..":
                path = posixpath.dirname(path)
            elif name not in ("", "."):
                path = posixpath.join(path, name)
                self._traversed.add(path)
                if os.path.islink(f"{self._directory}/{path}"):
                    target = os.readlink(f"{self._directory}/{path}")
                    path = "" if target.startswith("/") else posixpath.dirname(path)
                    pending += reversed(target.split("/"))
                    links += 1
        return path
