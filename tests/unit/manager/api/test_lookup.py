"""Names, short names and IDs find the object that the caller means, and no user's names capture another's."""

from contextvars import copy_context

import pytest

from orch_manager.authorization.lookup import find_target, resolve
from orch_manager.logs.targets import LogTargets
from orch_manager.state.queries import predicate
from orch_manager.store.tables import State
from orch_model.labels import NAMESPACE_LABEL
from orch_model.templates.placeholders import docker_id
from orch_proto.control_pb2 import Filter, LogsRequest
from orch_proto.objects_pb2 import Node, Service, Task
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import Denial, InvalidArgument, NotFound

#: The IDs of the service bank_db and of its task.
SERVICE_ID, TASK_ID = "s" * 25, "t" * 25


def put(state: State, stack: str, name: str, replicas: int = 1) -> None:
    """Stores a service and its tasks, in a team named like its stack. Without a stack, it is a standalone container."""
    full_name = f"{stack}_{name}" if stack else name
    service = Service(id=SERVICE_ID if full_name == "bank_db" else f"id-{full_name}", team=stack)
    service.spec.annotations.name = full_name
    service.spec.annotations.labels[NAMESPACE_LABEL] = stack
    if not stack:
        service.spec.task.standalone.SetInParent()
    state.put(service)
    for slot in range(1, replicas + 1):
        task_id = TASK_ID if full_name == "bank_db" else f"{full_name}-{slot}"
        state.put(
            Task(
                id=task_id, service_id=service.id, service_name=full_name, slot=slot, spec=service.spec.task, team=stack
            )
        )


@pytest.fixture
def state() -> State:
    """Returns a state with the service bank_db."""
    created = State()
    put(created, "bank", "db")
    return created


def found(state: State, target: str) -> list[str]:
    return sorted(task.id for task in find_target(state, target)[1])


def test_names_without_their_stack(state: State) -> None:
    """`web` matches all tasks of the service and `web.2` one. A name used by several stacks is rejected."""
    put(state, "shop", "web", 2)
    put(state, "shop", "db")
    assert found(state, "web") == ["shop_web-1", "shop_web-2"]
    assert found(state, "web.2") == found(state, "shop_web.2") == ["shop_web-2"]
    for target in ("web.3", "nothing"):
        with pytest.raises(NotFound):
            found(state, target)
    with pytest.raises(InvalidArgument, match=r"ambiguous: task bank_db\.1 .*, task shop_db\.1"):
        found(state, "db.1")


@pytest.mark.parametrize("target", ["bank_db", "bank_db.1", TASK_ID, SERVICE_ID])
def test_a_short_name_captures_nothing(state: State, target: str) -> None:
    """Full names and full IDs win over another stack's service with that short name."""
    put(state, "shop", target.partition(".")[0], 2)
    assert found(state, target) == [TASK_ID]
    with pytest.raises(NotFound):
        found(state, "bank_db.2")


@pytest.mark.parametrize(
    ("stack", "name"),
    [("shop", TASK_ID[:5]), ("shop", TASK_ID[:13]), ("shop", SERVICE_ID[:12]), ("", TASK_ID[:12]), ("", "bank_db.1")],
)
def test_equally_good_matches_are_refused(state: State, stack: str, name: str) -> None:
    """Neither a short name nor an ID prefix wins. Nor does a container's name over a short ID or a task's name."""
    put(state, stack, name)
    for kind in (Service, Task):
        with pytest.raises(InvalidArgument, match="ambiguous"):
            resolve(state, kind, name)


def test_container_ids(state: State) -> None:
    """A container's ID finds its task. A name cannot capture the full ID, and makes the short one ambiguous."""
    put(state, "", "lone")
    assert found(state, docker_id("id-lone")[:12]) == ["lone-1"]
    full = docker_id(TASK_ID)
    assert found(state, full[:12]) == [TASK_ID]
    put(state, "", full)
    put(state, "", full[:12])
    assert found(state, full) == [TASK_ID]
    with pytest.raises(InvalidArgument, match="ambiguous"):
        found(state, full[:12])


def test_a_full_id_wins_over_a_name(state: State) -> None:
    """Look-ups and filters ignore a container that is named like an ID."""
    put(state, "", TASK_ID)
    put(state, "", SERVICE_ID)
    assert found(state, TASK_ID) == found(state, SERVICE_ID) == [TASK_ID]
    matches = predicate(state, [Filter(key="service", values=[SERVICE_ID])])
    assert [task.id for task in state.all(Task) if matches(task)] == [TASK_ID]


def test_a_team_member_finds_only_what_they_may_see(state: State) -> None:
    """Other stacks cause no ambiguity, and look like missing objects to all but the audit log."""
    put(state, "shop", "db")

    def scenario() -> None:
        calling_as(Caller(CallerKind.USER, "lim", user_role=UserRole.DEPLOY, team="shop"))
        assert found(state, "db.1") == ["shop_db-1"]
        for target in ("bank_db", "bank_db.1", TASK_ID, TASK_ID[:4]):
            with pytest.raises(NotFound) as hidden:
                found(state, target)
            with pytest.raises(NotFound) as missing:
                found(State(), target)
            assert str(hidden.value) == str(missing.value)
            assert (hidden.value.denial, missing.value.denial) == (Denial.SCOPE, None)

    copy_context().run(scenario)


def test_an_unknown_target_may_have_been_a_service(state: State) -> None:
    """Most people name a service."""
    with pytest.raises(NotFound, match="cannot find service or task 'nope': no service or task has"):
        found(state, "nope")


@pytest.mark.parametrize("name", ["bank_db.1", "db.1", f"bank_db.1.{TASK_ID}"])
def test_a_container_does_not_shadow_a_task(state: State, name: str) -> None:
    """A container that is named like a task makes that name ambiguous. Other names with dots find the container."""
    put(state, "", name)
    put(state, "", "db.example")
    with pytest.raises(InvalidArgument, match="ambiguous"):
        found(state, name)
    assert found(state, "db.example") == ["db.example-1"]


def test_a_service_may_have_dots_in_its_name(state: State) -> None:
    """Its names and those of its tasks work in full and short, also beside a service that is named like their start."""
    for stack, name in (("shop", "web"), ("shop", "web.api"), ("shop", "web.api.v2"), ("", "web")):
        put(state, stack, name, 2 if stack else 1)
    for name in ("web.api", "web.api.v2"):
        assert found(state, name) == found(state, f"shop_{name}") == [f"shop_{name}-1", f"shop_{name}-2"]
        assert found(state, f"{name}.2") == found(state, f"shop_{name}.2") == [f"shop_{name}-2"]
        assert found(state, f"shop_{name}.1.shop_{name}-1") == [f"shop_{name}-1"]
    for target in ("web.api.3", "api", "web.ap", ".1"):
        with pytest.raises(NotFound):
            found(state, target)


def test_a_service_does_not_take_the_place_of_a_global_task(state: State) -> None:
    """A node's host name can make their names equal. A command that needs a service still finds it."""
    state.put(Node(id="n" * 25, description={"hostname": "eu.example"}))
    watcher = Service(id="watcher", spec={"annotations": {"name": "bank_log"}, "mode": {"global": {}}})
    state.put(watcher)
    put(state, "evil", "bank_log.eu.example")
    with pytest.raises(NotFound):
        found(state, "bank_log.eu.example")
    state.put(Task(id="global", service_id=watcher.id, service_name="bank_log", node_id="n" * 25))
    assert found(state, "bank_log.eu.example") == ["global"]
    put(state, "bank", "log.eu.example")
    with pytest.raises(InvalidArgument, match="ambiguous"):
        found(state, "bank_log.eu.example")
    assert resolve(state, Service, "bank_log.eu.example").id == "id-bank_log.eu.example"
    assert found(state, f"bank_log.{'n' * 25}") == ["global"]


@pytest.mark.parametrize(
    ("target", "reading"),
    [
        ("shop_web.api", None),
        ("shop_web.n", None),
        (".1", None),
        ("shop_web.api.2", ("shop_web.api", "2", "")),
        (f"shop_web.api.2.{TASK_ID}", ("shop_web.api", "2", TASK_ID)),
        (f"shop_web.api.{'m' * 25}", ("shop_web.api", "m" * 25, "")),
        ("shop_web.api.eu.example", ("shop_web.api", "n" * 25, "")),
        (f"shop_web.api.eu.example.{TASK_ID}", ("shop_web.api", "n" * 25, TASK_ID)),
    ],
)
def test_the_logs_of_a_removed_service_with_dots(target: str, reading: tuple[str, str, str] | None) -> None:
    """The nodes are asked for a service with the whole name, and for a task only if it reads as one."""
    state = State()
    state.put(Node(id="n" * 25, description={"hostname": "eu.example"}))
    selectors = LogTargets(state, LogsRequest(targets=[target])).selectors
    asked = [(each.service_name, each.slot, each.id_prefix) for each in selectors if not each.stack]
    assert (asked[0], asked[-1]) == ((target, "", ""), reading or (target, "", ""))
