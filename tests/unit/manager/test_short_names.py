"""Tasks can be found by the service names in the stack file."""

from __future__ import annotations

import pytest

from orch_manager.state.objects import NAMESPACE_LABEL
from orch_manager.state.queries import tasks_by_short_name
from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Service, Task
from orch_rpc.errors import InvalidArgument


def _put(state: State, stack: str, name: str, replicas: int) -> None:
    service = Service(id=f"{stack}-{name}")
    service.spec.annotations.name = f"{stack}_{name}"
    service.spec.annotations.labels[NAMESPACE_LABEL] = stack
    state.put(service)
    for slot in range(1, replicas + 1):
        created = Task(id=f"{service.id}-{slot}", service_id=service.id, service_name=f"{stack}_{name}", slot=slot)
        state.put(created)


def test_names_without_their_stack() -> None:
    """`web` matches all tasks of the service and `web.2` one. A name used by several stacks is rejected."""
    state = State()
    _put(state, "shop", "web", 2)
    _put(state, "shop", "db", 1)
    _put(state, "blog", "db", 1)

    def found(target: str) -> list[str]:
        return sorted(task.id for task in tasks_by_short_name(state, target))

    assert found("web") == ["shop-web-1", "shop-web-2"]
    assert found("web.2") == ["shop-web-2"]
    assert found("web.3") == found("shop_web.1") == found("nothing") == []
    with pytest.raises(InvalidArgument, match="2 stacks have a service db"):
        found("db.1")
