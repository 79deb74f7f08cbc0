"""Resolves the names and IDs in requests to objects, among those that the caller may see.

`orch_model.name_resolution` has the rules for matching.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from orch_manager.authorization.ownership import is_visible, not_shared
from orch_manager.state.queries import kind_of, label_of, name_of
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import starts_with_team
from orch_model.ids import SHORTEST_PREFIX
from orch_model.labels import NAMESPACE_LABEL
from orch_model.name_resolution import Names, best_matches, current_tasks, may_be_id
from orch_model.service_names import splits
from orch_model.services.modes import is_global, is_standalone, slot_of
from orch_model.templates.placeholders import docker_id, short_id, task_name
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Task
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial, InvalidArgument, NotFound, OrchError

#: The list commands that do not follow the pattern `orch KIND ls`.
_LIST_COMMANDS: Final = {"task": "orch ps", "stack": "orch stack ls", "cluster": "orch cluster info"}
#: How many matches the error for an ambiguous reference names.
_NAMED_MATCHES: Final = 5
_HEX: Final = re.compile("[0-9a-f]+")
type _Filter = Callable[[StoreObject], bool]


def resolve(reader: StoreReader, kind: Kind, reference: str) -> Any:
    """Returns the object of a kind that `reference` names, among those that the current caller may see.

    The reference may be an ID, a name, a short name (without the stack's prefix) or an ID prefix.

    Raises:
        NotFound: nothing that the caller may see matches.
        InvalidArgument: the reference is ambiguous.
    """
    if kind is Cluster and not reference and reader.all(Cluster):
        return reader.all(Cluster)[0]
    found = _one(reader, kind, reference)
    is_container = isinstance(found, Service) and is_standalone(found)
    if kind is Task and is_container:  # A standalone container's name also refers to its current task.
        runs = current_tasks(found.id, reader.find(Task, service_id=found.id))
        if runs:
            found = runs[0]
    if not isinstance(found, kind):
        raise _not_found(kind, reference)
    return found


def find_target(reader: StoreReader, target: str) -> tuple[str, list[Task]]:
    """Resolves the target of a command such as logs or exec, which is a service or a task.

    Returns:
        For a service, its ID and all its tasks. For a task, an empty string and that task. A short name such as
        ``web.1`` also gives the earlier tasks of its slot.

    Raises:
        NotFound: nothing that the caller may see matches.
        InvalidArgument: the target is ambiguous.
    """
    found = _one(reader, Task, target, "service or task")
    if isinstance(found, Service):
        return found.id, reader.find(Task, service_id=found.id)
    assert isinstance(found, Task)
    if not names_slot(target, found):
        return "", [found]
    return "", reader.find(Task, slot=(found.service_id, slot_of(found)))


def names_slot(target: str, task: Task) -> bool:
    """Returns whether `target`, which has resolved to `task`, means all tasks of that task's slot.

    A short name such as ``web.1`` does. An ID, or a name that starts with the service's full name, means only that
    task.
    """
    return not any(each.startswith(target) for each in _ids_of(task)) and not target.startswith(f"{task.service_name}.")


def find_for_audit(reader: StoreReader, kind: ObjectKind.ValueType, reference: str) -> StoreObject | None:
    """Returns the object that a request refers to, or None, so that its audit record can name it."""
    try:
        found: StoreObject = reader.get(kind_of(kind), reference) or resolve(reader, kind_of(kind), reference)
    except OrchError:
        return None
    return found


def _one(reader: StoreReader, kind: Kind, reference: str, label: str = "") -> StoreObject:
    """Returns the only visible object that matches a reference, or raises NotFound or InvalidArgument.

    Services and tasks are searched together, so that neither can shadow the other. The result may therefore be a
    service where `kind` is Task, or the reverse.
    """
    what = f"cannot find {label or label_of(kind)} '{reference}'"
    if not reference:
        raise InvalidArgument(what, "no reference was given", _advice(kind))
    if kind in (Service, Task):
        search = partial(_workloads, reader, reference)
    else:
        search = partial(_objects, reader, reference, kind=kind)
    found = search(partial(is_visible, reader))
    if not found:
        is_hidden = current_call().caller.team and search(lambda _item: True)
        raise _not_found(kind, reference, Denial.SCOPE if is_hidden else None, label)
    if kind is Service and "." in reference:
        # A node's host name can give a global task the name of a service, such as `db.backup`.
        found = [item for item in found if isinstance(item, Service) and not is_standalone(item)] or found
    if len(found) > 1:
        names = sorted(f"{label_of(type(item))} {name_of(item)} ({short_id(item.id)})" for item in found)
        shown = ", ".join(names[:_NAMED_MATCHES]) + (", ..." if len(names) > _NAMED_MATCHES else "")
        raise InvalidArgument(what, f"it is ambiguous: {shown}", "use the full name or the full ID")
    return found[0]


def _objects(reader: StoreReader, reference: str, may_see: _Filter, *, kind: Kind) -> Sequence[StoreObject]:
    exact = reader.get(kind, reference)
    if exact is not None and may_see(exact):
        return [exact]

    def names_of(item: StoreObject) -> Names:
        return Names((item.id,), (name_of(item), item.description.hostname if isinstance(item, Node) else ""))

    return best_matches(reference, filter(may_see, reader.all(kind)), names_of)


def _workloads(reader: StoreReader, reference: str, may_see: _Filter) -> Sequence[StoreObject]:
    """Returns the services and tasks that best match a reference, among those that `may_see` accepts.

    To stay cheap, it scans all tasks only if the reference may be an ID prefix.
    """
    exact = reader.get(Service, reference) or reader.get(Task, reference)
    if exact is not None and may_see(exact):
        return [exact]
    # A service's name may contain dots, so any dot in the reference may be the one that precedes the slot.
    heads = [*(head for head, _ in splits(reference)), reference]
    services = [each for head in heads for each in reader.find(Service, name=head) if may_see(each)]
    with_short_name = _by_short_name(reader, [head for head in heads if not _is_taken(head, services)], may_see)
    short_names = {service.id: name for name, service in with_short_name}
    # A container that is named `db.2` must not take the place of the task with that short name.
    is_contested = reference in map(name_of, services)
    services += [service for _, service in with_short_name]
    items: dict[str, Service | Task] = {service.id: service for service in services}
    may_mean_id = may_be_id(reference) or short_names or not services
    if "." in reference:
        for service in services:
            items.update((task.id, task) for task in reader.find(Task, service_id=service.id))
    elif may_mean_id and len(reference) >= SHORTEST_PREFIX:
        items.update((item.id, item) for item in _with_id_prefix(reader, reference) if may_see(item))

    def names_of(item: Service | Task) -> Names:
        if isinstance(item, Service):
            return Names(_ids_of(item), (name_of(item),), (short_names[item.id],) if item.id in short_names else ())
        if is_standalone(item):
            return Names((item.id,))
        node = None if item.slot else reader.get(Node, item.node_id)
        slots = [slot_of(item)]
        if node is not None:  # A global task's slot is its node's ID, and the node's host name may be used instead.
            slots.append(node.description.hostname)
        full = (task_name(item), *(f"{item.service_name}.{slot}" for slot in slots))
        short = tuple(f"{short_names[item.service_id]}.{slot}" for slot in slots if item.service_id in short_names)
        return Names(_ids_of(item), full + short if is_contested else full, short)

    found = best_matches(reference, items.values(), names_of, shortest_prefix=SHORTEST_PREFIX)
    tasks = current_tasks(reference, (item for item in found if isinstance(item, Task)))
    return [*(item for item in found if isinstance(item, Service)), *tasks]


def _with_id_prefix(reader: StoreReader, prefix: str) -> Iterator[Service | Task]:
    may_be_docker_id = _HEX.fullmatch(prefix)
    everything: list[Service | Task] = [*reader.all(Service), *reader.all(Task)]
    for item in everything:
        ids = _ids_of(item) if may_be_docker_id else (item.id,)
        if any(each.startswith(prefix) for each in ids):
            yield item


def _ids_of(item: Service | Task) -> tuple[str, ...]:
    """Returns the ID of a service or task, followed by the Docker ID of the container that it represents, if any."""
    # A standalone container keeps its ID over all its runs. Every other task is a container of its own.
    owns_container = is_standalone(item) if isinstance(item, Service) else not is_standalone(item)
    return (item.id, docker_id(item.id)) if owns_container else (item.id,)


def _is_taken(name: str, services: Sequence[Service]) -> bool:
    """Returns whether `name` is the full name of one of `services`, or has the form of a global task's name.

    Such a name is never read as a short name, which is a service's name without its stack's prefix. That applies even
    while the task does not exist, so neither `bank_db.2` nor `bank_log.node-1` can resolve to another stack.
    """
    is_service = name in map(name_of, services)
    return is_service or any(is_global(each) and name.startswith(f"{name_of(each)}.") for each in services)


def _by_short_name(reader: StoreReader, names: Sequence[str], may_see: _Filter) -> list[tuple[str, Service]]:
    """Returns (short name, service) for each visible service whose short name is in `names`.

    A short name is the service's name without its stack's prefix, such as `web` for `shop_web`.
    """
    if not names:
        return []
    suffixes = tuple(f"_{name}" for name in names)
    found = []
    for service in reader.all(Service):
        annotations = service.spec.annotations
        if annotations.name.endswith(suffixes):
            short = annotations.name.removeprefix(f"{annotations.labels.get(NAMESPACE_LABEL, '')}_")
            if short != annotations.name and short in names and may_see(service):
                found.append((short, service))
    return found


def _advice(kind: Kind) -> str:
    return f"list them with {_LIST_COMMANDS.get(label_of(kind), f'orch {label_of(kind)} ls')}"


def _not_found(kind: Kind, reference: str, denial: Denial | None = None, label: str = "") -> NotFound:
    """Returns the NotFound error for a reference that matches no object that the caller may see.

    The message is the same whether the object is missing or hidden. Only `denial`, which goes to the audit log, tells
    the two apart.
    """
    label = label or label_of(kind)
    why = f"no {label} has this name or ID"
    advice = _advice(kind)
    team = current_call().caller.team
    if team and kind not in (Node, Cluster):
        is_foreign_name = not starts_with_team(reference, team) and not may_be_id(reference)
        if kind is Network and is_foreign_name:
            advice = not_shared(team, reference).advice
        why += f", or it does not belong to team {team}"
    return NotFound(f"cannot find {label} '{reference}'", why, advice, denial=denial)
