"""What several steps need: access to old fields and to all specs of a state, and comparisons of specs."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from typing import Any, Final

from google.protobuf.message import Message

from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec

#: The parts of a spec that decide what its tasks run, and where.
_PROGRAM: Final = (
    "task.container", "task.resources.limits", "task.resources.reservations", "task.restart", "task.placement",
    "task.log_driver", "task.networks", "task.pod_revision", "task.standalone", "endpoint.mode", "endpoint.ports",
)  # fmt: skip
#: The other parts that a rollback undoes.
_BEHAVIOUR: Final = (
    "task.disconnect_grace_ms", "endpoint.proxy_protocol", "endpoint.routes", "depends_on", "autoscale", "schedule",
    "idle_after_ms",
)  # fmt: skip
#: The messages that mean the same whether they are empty or absent.
_MAY_BE_ABSENT: Final = ("task.resources.limits", "task.placement", "autoscale", "schedule")


def view[T: Message](old_type: type[T], message: Message) -> T:
    """Returns a copy of a message that shows the fields which only `old_type` declares."""
    return old_type.FromString(message.SerializeToString())


@contextmanager
def editing[T: Message](old_type: type[T], message: Message) -> Iterator[T]:
    """Yields a `view` of a message, and then replaces the message with it. Change only the view meanwhile."""
    old = view(old_type, message)
    yield old
    message.ParseFromString(old.SerializeToString())


def service_specs(item: Service | Stack) -> list[ServiceSpec]:
    """Returns the specs of a service's revisions, or of the services in all releases of a stack."""
    if isinstance(item, Stack):
        return [spec for release in (item.current, *item.history) for spec in release.spec.services]
    return [item.spec, item.previous.spec] if item.HasField("previous") else [item.spec]


def task_specs(state: StoreReader) -> list[TaskSpec]:
    """Returns every task spec of a state. A step that changes all of them alike makes no task outdated."""
    owners: list[Service | Stack] = [*state.all(Service), *state.all(Stack)]
    return [spec.task for item in owners for spec in service_specs(item)] + [task.spec for task in state.all(Task)]


def is_job(service: Service) -> bool:
    """Returns whether a service's tasks run to completion."""
    return service.spec.mode.WhichOneof("mode") in ("replicated_job", "global_job")


def is_same_program(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Returns whether two specs run the same tasks in the same places."""
    return _values(one, _PROGRAM) == _values(other, _PROGRAM)


def is_only_tuned(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Returns whether two specs differ only in restarts, and in tuning such as labels and the replica count."""
    return is_same_program(one, other) and _values(one, _BEHAVIOUR) == _values(other, _BEHAVIOUR)


def _values(spec: ServiceSpec, paths: Iterable[str]) -> list[object]:
    values = []
    for path in paths:
        *parents, name = path.split(".")
        holder: Any = reduce(getattr, parents, spec)
        is_absent = holder.DESCRIPTOR.fields_by_name[name].has_presence and not holder.HasField(name)
        values.append(None if is_absent and path not in _MAY_BE_ABSENT else getattr(holder, name))
    return values
