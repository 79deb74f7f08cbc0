"""Parses the relations between services: ``links`` and ``depends_on``."""

from typing import NamedTuple

from orch_compose.syntax.nodes import ListNode
from orch_compose.syntax.view import MappingView


class Relations(NamedTuple):
    """What the ``links`` and ``depends_on`` of all services imply for each service.

    Services are identified by their keys in the stack file.
    """

    #: The network aliases that each service gets from other services' ``links``, such as ``db:database``.
    aliases: dict[str, list[str]]
    #: The services that another service depends on with the condition ``service_completed_successfully``.
    awaited: set[str]
    #: The (service, dependency) pairs to drop from ``depends_on``, because the dependency is missing or forms a cycle.
    ignored_dependencies: set[tuple[str, str]]


def read_relations(root: MappingView) -> Relations:
    """Collects the ``links`` and ``depends_on`` of all services, and reports missing or cyclic dependencies."""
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
    """Reports ``depends_on`` entries that name a missing service or form a cycle, using a depth-first search.

    These entries are added to ``relations.ignored_dependencies``. A missing service with ``required: false`` is added
    without being reported.
    """

    def reject(key: str, name: str, entry: MappingView, what: str, hint: str) -> None:
        relations.ignored_dependencies.add((key, name))
        # Swarm ignores the list form of depends_on and rejects the mapping form. A file that works on Swarm can thus
        # have mistakes in the list form, so those are only warnings.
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
