"""A member of a team, and sample requests and state."""

from collections.abc import Callable
from typing import Any

from orch_manager.admission.permissions import TeamPermissions
from orch_manager.store.tables import State
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Cluster, Stack
from orch_proto.specs_pb2 import ServiceSpec, StackSpec, Team
from orch_rpc.callers import Caller, CallerKind, UserRole

TEAM_MEMBER = Caller(CallerKind.USER, "dave", "cluster1", UserRole.DEPLOY, "shop")


def service(name: str = "shop_web", change: Callable[[ServiceSpec], object] = lambda _spec: None) -> ServiceSpec:
    spec = ServiceSpec()
    spec.annotations.name = name
    change(spec)
    return spec


def apply_request(name: str = "shop", *services: ServiceSpec, **fields: list[str]) -> control.ApplyStackRequest:
    return control.ApplyStackRequest(spec=StackSpec(name=name, services=services or (service(),), **fields))  # type: ignore[arg-type]


def state_with(*items: tuple[Any, str, str], **permissions: Any) -> State:
    """Returns a state with the teams shop and blog, and one object for each kind, name and owner."""
    state = State()
    state.put(Cluster(id="cluster", teams={"shop": Team(name="shop", **permissions), "blog": Team(name="blog")}))
    for kind, name, owner in items:
        item = kind(id=f"id-{name}", team=owner)
        (item if kind is Stack else item.spec).annotations.name = name
        state.put(item)
    return state


def admit(state: State, spec: Any) -> None:
    """Checks a resolved spec against the permissions of team shop."""
    TeamPermissions(state, "shop").check([spec], "cannot deploy")
