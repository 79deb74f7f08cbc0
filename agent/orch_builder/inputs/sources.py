"""Finds, filters and hashes the sources of COPY and ADD in a build context, stage or image."""

import hashlib
import json
import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from posixpath import basename

from orch_builder.errors import ContextError
from orch_builder.inputs.contexts import BuildContext
from orch_images.digests import CHUNK_BYTES
from orch_images.layers import xattrs
from orch_images.layers.merged import Attributes, MergedTree, Node, PathProblem
from orch_images.remembered_digests import RememberedDigests
from orch_model.builds.file_patterns import IgnoreRules, PatternError, component_regex, has_wildcard


@dataclass(frozen=True, slots=True)
class Source:
    """A file or directory that a COPY or ADD instruction copies."""

    node: Node
    #: The name that it gets when copied into a directory.
    name: str
    #: The matched path relative to the tree's root, with links unresolved.
    path: str = ""
    #: Whether to unpack it if it is an archive, as ADD does.
    unpack: bool = False


class SourceTree:
    """The files of a build context, stage or image, from which COPY and ADD select their sources."""

    def __init__(
        self,
        tree: MergedTree,
        *,
        label: str,
        directory: str = "",
        digests: Mapping[str, str] | None = None,
        excluded: IgnoreRules | None = None,
        remembered: RememberedDigests | None = None,
    ) -> None:
        """Wraps a tree.

        Args:
            tree: the files to read.
            label: the tree's name in error messages.
            directory: the host directory that `digests` is relative to, with a trailing slash.
            digests: known file digests, by path.
            excluded: patterns to skip, relative to each copied directory.
            remembered: the results of `digest` from earlier builds.
        """
        self.remembered = remembered
        self._tree = tree
        self._label = label
        self._directory = directory
        self._digests = digests or {}
        self._excluded = excluded

    def excluding(self, patterns: Sequence[str]) -> SourceTree:
        """Returns a view of the tree with `--exclude` patterns applied.

        Raises:
            ContextError: a pattern is malformed.
        """
        try:
            rules = IgnoreRules(patterns)
        except PatternError as error:
            raise ContextError(f"--exclude: {error}; correct the pattern") from error
        return SourceTree(
            self._tree, label=self._label, directory=self._directory, digests=self._digests, excluded=rules
        )

    def find(self, path: str, *, deep: bool = False) -> tuple[Source, ...]:
        """Returns the files and directories that match one source argument of COPY or ADD, in sorted order.

        With `deep`, `**` matches any number of directories. A pattern may match nothing, as in `COPY package.json
        yarn.lock* ./`.

        Raises:
            ContextError: a path without wildcards does not exist, the path leaves the tree, or the pattern is
                malformed.
        """
        parts = [part for part in path.split("/") if part not in ("", ".")]
        if ".." in parts:
            raise ContextError(f"{path!r} is outside {self._label}; copy only from within it")
        try:
            found = self._matches(parts, deep=deep) if has_wildcard(path) else self._exact(parts)
        except (PatternError, PathProblem) as error:
            raise ContextError(f"{path!r} cannot be copied from {self._label}: {error}") from error
        if not found and not has_wildcard(path):
            raise ContextError(
                f"{path!r} does not exist in {self._label}, or is excluded by .dockerignore; check the "
                "path, which is relative to it"
            )
        return tuple(source for source in found if not self._is_excluded_file(source))

    def _is_excluded_file(self, source: Source) -> bool:
        if not self._excluded or source.node.is_directory:  # `below` filters the content of a directory.
            return False
        return self._excluded.ignores(source.name) or self._excluded.ignores(source.path)

    def below(self, directory: Node) -> Iterator[tuple[str, Node]]:
        """Yields the relative path and node of everything below a directory, except sockets and excluded paths."""
        pending = list(reversed(self._tree.children(directory)))
        start = len(directory.path.rstrip("/")) + 1
        while pending:
            node = pending.pop()
            relative = node.path[start:]
            excluded = self._excluded is not None and self._excluded.ignores(relative)
            if not excluded and not stat.S_ISSOCK(node.status.st_mode):
                yield relative, node
            # A pattern with "!" can bring back a file inside an excluded directory.
            may_have_sources = not excluded or (self._excluded and self._excluded.has_exceptions)
            if node.is_directory and may_have_sources:
                pending += reversed(self._tree.children(node))

    def _exact(self, parts: list[str]) -> tuple[Source, ...]:
        node = self._tree.lookup("/" + "/".join(parts))
        if node is None:
            return ()
        return (Source(node, parts[-1] if parts else "", "/".join(parts)),)

    def _at_any_depth(self, directories: list[Node]) -> list[Node]:
        """Returns the given directories and everything below them, each once, without following symlinks."""
        by_path = {}
        for directory in directories:
            for node in (directory, *self._tree.walk(directory)):
                by_path[node.path] = node
        return list(by_path.values())

    def _matching_children(self, nodes: list[Node], pattern: str) -> list[Node]:
        regex = component_regex(pattern)
        children = []
        for node in nodes:
            if node.is_directory:
                children += [child for child in self._tree.children(node) if regex.match(basename(child.path))]
        return children

    def _matches(self, parts: list[str], *, deep: bool) -> tuple[Source, ...]:
        nodes = [self._tree.root()]
        for index, part in enumerate(parts):
            is_last = index == len(parts) - 1
            if part == "**" and deep:
                nodes = self._at_any_depth(nodes)
                if is_last:
                    nodes = [node for node in nodes if not node.is_directory]
            else:
                nodes = self._matching_children(nodes, part)
                if not is_last:  # The rest of the pattern also applies behind a link to a directory.
                    followed = [self._tree.lookup(node.path) for node in nodes]
                    nodes = [node for node in followed if node and node.is_directory]
        sources = []
        for node in nodes:
            target = self._tree.lookup(node.path)  # A symlink is copied as its target, but keeps its own name.
            if target:
                sources.append(Source(target, basename(node.path), node.path.lstrip("/")))
        return tuple(sources)

    def content_digest(self, node: Node) -> str:
        """Returns the SHA-256 digest of a file's content, reading the file only if the digest is not known yet."""
        if self._digests and node.source.startswith(self._directory):
            return self._digests.get(node.source[len(self._directory) :]) or _file_digest(node)
        return _file_digest(node)


def context_tree(context: BuildContext) -> SourceTree:
    """Returns a `SourceTree` through which COPY and ADD can read a build context."""
    tree = MergedTree((str(context.path),))
    return SourceTree(
        tree, label=context.label, directory=f"{context.path}/", digests=context.digests, remembered=context.remembered
    )


def digest(tree: SourceTree, sources: Iterable[Source], attributes: Attributes) -> str:
    """Returns a digest of the sources of a COPY, ADD or bind mount, for the step's cache key.

    The digest covers names, types, modes, owners, extended attributes and content, but not timestamps.
    """
    total = hashlib.sha256()
    for source in sources:
        total.update(_record(tree, source.name, source.node, attributes))
        if source.node.is_directory:
            for relative, node in tree.below(source.node):
                total.update(_record(tree, relative, node, attributes))
    return total.hexdigest()


def _record(tree: SourceTree, name: str, node: Node, attributes: Attributes) -> bytes:
    status = node.status
    content = ""
    if node.is_symlink:
        content = os.readlink(node.source)  # noqa: PTH115 - the link's text, not a path of the host
    elif stat.S_ISREG(status.st_mode):
        content = tree.content_digest(node)
    fields = (
        name,
        stat.S_IFMT(status.st_mode),
        attributes.mode_of(status.st_mode),
        *attributes.owner_of(status),
        content,
        *((key, value.hex()) for key, value in xattrs.kept(node.source).items()),
    )
    return json.dumps(fields).encode("utf-8", "surrogateescape") + b"\n"


def _file_digest(node: Node) -> str:
    total = hashlib.sha256()
    with node.open() as file:
        while data := file.read(CHUNK_BYTES):  # hashlib.file_digest would clear a large buffer for each small file
            total.update(data)
    return total.hexdigest()
