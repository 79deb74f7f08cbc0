"""Parses the relations between services: ``links`` and ``depends_on``."""

from __future__ import annotations

from typing import NamedTuple

from orch_compose.syntax.nodes import ListNode
from orch_compose.syntax.view import MappingView


class Relations(NamedTuple):
    """The relations between services, which are identified by their keys in the file."""

    #: The aliases that other services' ``links`` give a service.
    aliases: dict[str, list[str]]
    #: Services whose completion another service waits for.
    awaited: set[str]
    #: Pairs of a service and an entry of its ``depends_on`` that cannot be honoured.
    ignored_dependencies: set[tuple[str, str]]


def read_relations(root: MappingView) -> Relations:
    """Reads ``links`` and ``depends_on`` of all services."""
    relations = Relations(aliases={}, awaited=set(), ignored_dependencies=set())
    services = dict(root.named("services"))
    for service in services.values():
        for word in service.strings("links"):
            target, _, alias = word.partition(":")
            if alias:
                relations.aliases.setdefault(target, []).append(alias)
        for name, table in service.named("depends_on"):
            if table.text("condition") == "service_completed_successfully":
                relations.awaited.add(name)
    _check_dependencies(services, relations)
    return relations


def _check_dependencies(services: dict[str, MappingView], relations: Relations) -> None:
    """Finds missing services and cycles by an iterative depth-first search."""

    def reject(key: str, name: str, entry: MappingView, what: str, hint: str) -> None:
        relations.ignored_dependencies.add((key, name))
        # Swarm ignores the list form and rejects the mapping form, so files that work on Swarm can only have mistakes
        # in the list form.
        if isinstance(services[key].get("depends_on"), ListNode):
            entry.warn("", what, "this dependency is ignored, as in Swarm", hint)
        else:
            entry.error("", what, "", hint)

    unvisited = {key: iter(sorted(dict(view.named("depends_on")).items())) for key, view in services.items()}
    for start in sorted(services):
        if start not in unvisited:
            continue
        # The services from `start` to the current one, each with the dependencies that are still to be followed.
        path = {start: unvisited.pop(start)}
        while path:
            key = next(reversed(path))
            name, entry = next(path[key], ("", None))
            if entry is None:
                path.popitem()
            elif name in unvisited:
                path[name] = unvisited.pop(name)
            elif name in path:
                what = "a service cannot depend on itself" if name == key else f"{key} and {name} depend on each other"
                reject(key, name, entry, what, "remove it")
            elif name not in services and entry.boolean("required") is False:
                relations.ignored_dependencies.add((key, name))
            elif name not in services:
                reject(key, name, entry, f"the service {name!r} is not defined", "add it, or activate its profile")
