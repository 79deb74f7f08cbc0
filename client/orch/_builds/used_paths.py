"""Finds the part of a build context that a Dockerfile reads, so that the rest is not sent to the node.

BuildKit also transfers only the paths that a build uses, which is what makes a large directory usable as a context. The
context is narrowed only if every source is a literal path or a simple wildcard. Any other use of the context, such as a
source with a variable, selects the whole context.
"""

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
_EVERYTHING = "."
_URL_SCHEMES = ("http://", "https://")
#: The most patterns for a partial context. The gateway sends the patterns to buildx in the headers of a call.
_PATTERNS_MAX = 200
#: The most symlinks that Linux follows in one lookup; see path_resolution(7).
_LINKS_MAX = 40


def copied_patterns(dockerfile: str, name: str) -> list[str] | None:
    """Returns the paths and patterns that a Dockerfile reads from the context `name`, or None if it may read anything.

    The main context has the empty name. ``ONBUILD`` triggers of base images are not considered, because only the node
    knows them.
    """
    try:
        words = [word for item in parse(dockerfile).instructions for word in _sources(item, name.lower())]
    except DockerfileError:
        return None  # The node reports the syntax error.
    patterns = list(dict.fromkeys(words))
    if len(patterns) > _PATTERNS_MAX or not all(map(_selects_a_part, patterns)):
        return None
    return patterns


def _selects_a_part(word: str) -> bool:
    return bool(_PLAIN_WORD.fullmatch(word)) and "**" not in word and bool(posixpath.normpath(word).strip("/."))


def _sources(item: Instruction, name: str) -> list[str]:
    """Returns the paths and patterns that one Dockerfile instruction may read from the context `name`."""
    if item.keyword == "FROM":
        return [_EVERYTHING] if name and _may_name(item.args[0], name) else []
    if item.keyword in ("COPY", "ADD") and _may_name(item.flags.get("from", ""), name):
        is_heredoc = bool(item.heredocs) and not item.json_form
        local = (word for word in item.args[:-1] if not (item.keyword == "ADD" and word.startswith(_URL_SCHEMES)))
        return [word for word in local if not (is_heredoc and word.startswith("<<"))]
    if not _INDIRECT.isdisjoint("".join(item.repeated.get("mount", ()))):
        return [_EVERYTHING]
    mounts = mount_specs.read(item, "/", lambda text: text, DockerfileError)
    reading = (each for each in mounts if each.origin.lower() == name and (each.kind == "bind" or each.origin))
    # Normalise each path before any symlink is followed, as the node does.
    return [posixpath.normpath(each.source) for each in reading]


def _may_name(word: str, name: str) -> bool:
    return word.lower() == name or not _INDIRECT.isdisjoint(word)


class UsedPaths:
    """The set of paths in a build context that are needed for a list of source patterns. Test a path with ``in``.

    The set contains the paths that match a pattern, everything below them, and the directories and symlinks that lead
    to them. Symlinks are resolved as on the node, with the context as the root directory.

    Args:
        directory: the directory of the build context.
        patterns: the sources of ``COPY``, relative to the context.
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
        except OSError, ValueError:
            return []  # the listing reports unreadable directories, and the node reports invalid patterns

    def _resolve(self, path: str, name: str) -> str:
        """Follows the symlinks of the entry `name` in the directory `path`, and returns the final path.

        Every path along the way is recorded as used.
        """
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
