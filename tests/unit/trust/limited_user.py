"""A user with a stack prefix, and sample requests and state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from orch_manager.store.tables import State
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Stack
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import Annotations
from orch_rpc.callers import Caller, CallerKind, UserRole

LIMITED = Caller(CallerKind.USER, "dave", "cluster1", UserRole.DEPLOY, "shop")


def service(name: str = "shop_web", change: Callable[[ServiceSpec], object] = lambda _spec: None) -> ServiceSpec:
    spec = ServiceSpec()
    spec.annotations.name = name
    change(spec)
    return spec


def apply_request(name: str = "shop", *services: ServiceSpec, **fields: list[str]) -> control.ApplyStackRequest:
    return control.ApplyStackRequest(spec=StackSpec(name=name, services=services or (service(),), **fields))  # type: ignore[arg-type]


def state_with(*items: tuple[Any, str, str]) -> State:
    """Returns a state with one object for each kind, name and stack name."""
    state = State()
    for kind, name, stack in items:
        item = kind(id=f"id-{name}", stack_id=stack)
        item.spec.annotations.name = name
        state.put(item)
        if stack:
            state.put(Stack(id=stack, annotations=Annotations(name=stack)))
    return state
