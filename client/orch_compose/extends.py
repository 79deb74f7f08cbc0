"""Resolves ``extends``, which lets a service inherit from another service in the same or a different file.

This follows section 5 of the Compose Specification. The usual merge rules apply, and the extending service wins. Paths
are relative to the file that contains them. The networks, volumes and other objects that an inherited value refers to
must be defined in the extending file.
"""

import os
import textwrap
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import NamedTuple

from orch_compose.merge import merge_service
from orch_compose.paths import rebase_service
from orch_compose.replaced_access_rules import warn_of_replaced_access_rules
from orch_compose.syntax.budget import Budget, node_size
from orch_compose.syntax.nodes import MapNode, Mark, Node, ScalarNode, is_null
from orch_compose.syntax.report import Report
from orch_compose.syntax.view import MappingView
from orch_support.text import did_you_mean

#: A function that loads and validates an extended file. It takes the file's path, and the source location and attribute
#: path of the ``extends`` key that names the file. It returns None after reporting an error.
type Read = Callable[[str, Mark, str], MapNode | None]


class _File(NamedTuple):
    #: The file's path, or "" for the file that was passed to `ExtendsResolver.resolve`.
    path: str
    directory: str
    services: MapNode


class ExtendsResolver:
    """Resolves ``extends`` in the files of a stack, by merging each service with the service that it extends.

    Args:
        directory: The base directory for relative paths.
        read: Loads the other files that ``extends`` refers to.
        report: Collects the errors and warnings.
        budget: The limit on the stack's expanded size. Every inherited value counts towards it.
    """

    def __init__(self, directory: str, read: Read, report: Report, budget: Budget) -> None:
        self._budget = budget
        self._resolved: dict[tuple[str, str], MapNode | None] = {}
        self._directory = directory
        self._read = read
        self._report = report
        self._files: dict[str, _File | None] = {}

    def resolve(self, root: MapNode, included: MapNode | None) -> MapNode:
        """Returns a copy of a parsed file in which each service is merged with the service that it extends.

        `included` has the definitions that the file imports with ``include``, whose services can be extended too.
        """
        services = root.entries.get("services")
        if not isinstance(services, MapNode):
            return root
        imported = MappingView(included, "", self._report).view("services").node.entries
        file = _File("", self._directory, replace(services, entries={**imported, **services.entries}))
        self._resolved.clear()
        entries = dict(services.entries)
        for key, node in services.entries.items():
            if not is_null(node):
                entries[key] = self._service(file, key) or node
        whole = replace(services, entries=entries)
        return MapNode({**root.entries, "services": whole}, root.mark, root.key_marks)

    def _service(self, file: _File, key: str) -> MapNode | None:
        """Returns the service `key` of a file merged with everything that it inherits, or None after an error.

        Results are cached, so each service is resolved only once.
        """
        # Follow the chain of `extends` up to a service that is already resolved or extends nothing. Then merge each
        # child over its parent on the way back down.
        chain: dict[tuple[str, str], tuple[_File, MapNode]] = {}
        while (file.path, key) not in self._resolved:
            node = file.services.entries[key]
            if not isinstance(node, MapNode):
                node = MapNode({}, node.mark, tag=node.tag)
            if is_null(node.entries.get("extends")):
                self._resolved[file.path, key] = node
                break
            chain[file.path, key] = (file, node)
            parent = self._parent(file, key, node, chain)
            if parent is None:
                break
            file, key = parent
        base = self._resolved.get((file.path, key))
        for name, (child_file, child) in reversed(chain.items()):
            if base is not None:
                self._budget.spend(node_size(base), child.mark_of("extends"), "levels of extends")
                if file.directory != child_file.directory:
                    base = rebase_service(base, file.directory)
                own = {word: value for word, value in child.entries.items() if word != "extends"}
                merged = merge_service(base, replace(child, entries=own))
                warn_of_replaced_access_rules(MappingView(child, f"services.{name[1]}", self._report), base, merged)
                base = merged
            self._resolved[name] = base
            file = child_file
        return base

    def _parent(
        self, file: _File, key: str, node: MapNode, chain: Collection[tuple[str, str]]
    ) -> tuple[_File, str] | None:
        """Returns the file and key of the service that ``node`` extends, or None after reporting an error.

        `chain` has the (file path, service key) pairs that have been visited, and is used to detect cycles.
        """
        mark = node.mark_of("extends")
        where = f"services.{key}.extends"
        name, other = _parse(node.entries["extends"])
        if not name:
            self._report.error(mark, where, "service is missing", "it names the service to extend", "add service: NAME")
            return None
        target = self._open(file, other, mark, where) if other else file
        if target is None:
            return None
        if (target.path, name) in chain:
            cycle = textwrap.shorten(" -> ".join([service for _, service in chain] + [name]), 200)
            self._report.error(mark, where, "services extend each other in a cycle", cycle, "remove one of them")
            return None
        if name not in target.services.entries:
            place = f"it is not in {target.path}" if target.path else "it is not in this file"
            hint = did_you_mean(name, target.services.entries) or "add file: if it is defined in another file"
            self._report.error(mark, where, f"the service {name!r} is not defined", place, hint)
            return None
        return target, name

    def _open(self, file: _File, name: str, mark: Mark, where: str) -> _File | None:
        path = os.path.normpath(os.path.join(file.directory, name))
        if path not in self._files:
            self._files[path] = self._load(path, mark, where)
        return self._files[path]

    def _load(self, path: str, mark: Mark, where: str) -> _File | None:
        root = self._read(path, mark, where)
        if root is None:
            return None
        services = root.entries.get("services")
        if not isinstance(services, MapNode):
            self._report.error(
                mark, where, f"the file {path} has no services", "", "name the file that defines the service"
            )
            return None
        return _File(path, os.path.dirname(path), services)


def _parse(extends: Node) -> tuple[str, str]:
    """Parses ``extends: NAME`` or ``extends: {service: NAME, file: PATH}`` into (service, file), with "" if missing."""
    if isinstance(extends, ScalarNode):
        return extends.text, ""
    if isinstance(extends, MapNode):
        values = [extends.entries.get(key) for key in ("service", "file")]
        service, file = (node.text if isinstance(node, ScalarNode) and not is_null(node) else "" for node in values)
        return service, file
    return "", ""
