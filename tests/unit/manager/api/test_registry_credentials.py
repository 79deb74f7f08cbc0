"""Registry logins reach only the nodes that need them, and no task, before and after their conversion from 0.1.0."""

from __future__ import annotations

import pytest

from orch_agent.assignments import Assignments
from orch_agent.image_jobs.registry_logins import find_login
from orch_agent.task.dependencies import TaskDependencies, from_bytes, select_dependencies, to_bytes
from orch_manager.api.logins import list_logins
from orch_manager.state import task_states
from orch_manager.state.logins import credentials_for
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade.conversions import convert
from orch_model.images.registries import login_name, registry_of
from orch_model.labels import PRUNED_LABEL, SUPERSEDED_LABEL
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ASSIGNMENT_SET_TYPE_COMPLETE, AssignmentSet
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Cluster, Login, Secret, Service, Stack, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Annotations
from support.followers import Follower

HOST = "registry.example:5000"
NAME = "login.registry.example_5000"
IMAGE = f"{HOST}/web:1"


def old_login(user: str, name: str, stack_id: str = "", registry: str = HOST) -> Secret:
    """Returns a login as 0.1.0 stored it. Its ID is the user's name."""
    secret = Secret(id=user, stack_id=stack_id)
    secret.spec.annotations.name, secret.spec.registry = name, registry
    secret.spec.data = RegistryLogin(registry=registry, username=user, password="pw").SerializeToString()
    return secret


def old_state() -> PendingState:
    state = State()
    state.put(Cluster(id="c", schema_version=1))
    for name in ("shop", "solo"):
        state.put(Stack(id=f"stack-{name}", annotations=Annotations(name=name)))
        state.put(Service(id=f"service-{name}", spec=ServiceSpec(annotations=Annotations(name=name))))
    removed = old_login("removed", "login.elsewhere.example", registry="elsewhere.example")
    removed.spec.annotations.labels[PRUNED_LABEL] = "true"
    for secret in (
        old_login("ann", NAME),
        old_login("hub", "login.docker.io", "stack-solo", "docker.io"),  # a label has moved it into a stack
        old_login("bob", f"shop_{NAME}", "stack-shop"),
        old_login("replaced", f"shop_{NAME}.replaced", "stack-shop"),
        old_login("cat", f"solo_{NAME}"),
        old_login("orphan", f"gone_{NAME}"),
        removed,
        Secret(id="plain"),
    ):
        state.put(secret)
    return PendingState(state)


@pytest.fixture(params=["unconverted", "converted"])
def state(request: pytest.FixtureRequest) -> PendingState:
    created = old_state()
    if request.param == "converted":
        convert(Transaction(created, 0))
    return created


def add_task(state: PendingState, image: str = IMAGE, *, stack: str = "", service: str = "web") -> Task:
    task = Task(id=str(len(state.all(Task))), node_id="a", desired_state=task_states.RUNNING)
    task.stack_id, task.service_id, task.service_name = stack and f"stack-{stack}", f"service-{service}", service
    task.status.state, task.spec.container.image = task_states.ASSIGNED, image
    state.set(Task, task.id, task)
    return task


def follow(state: PendingState) -> Follower:
    node = Follower("a", state)
    node.deliver()
    return node


def pulls_as(node: Follower, task: Task) -> str:
    logins = node.agent.assigned.logins.values()
    return (find_login(task.spec.container.image, task.stack_id, logins, task.service_name) or RegistryLogin()).username


def test_a_task_is_pulled_with_the_login_of_its_owner(state: PendingState) -> None:
    """The cluster's is the fallback. A stack and a service with the same name do not share theirs."""
    tasks = [
        add_task(state, stack="shop"),
        add_task(state, service="shop"),
        add_task(state, stack="solo"),
        add_task(state, service="solo"),
        add_task(state, "web:1"),
        add_task(state, "elsewhere.example/web:1"),
    ]
    node = follow(state)
    assert [pulls_as(node, task) for task in tasks] == ["bob", "ann", "ann", "cat", "hub", ""]
    sent = {(each.spec.annotations.name, each.stack_id) for each in node.agent.assigned.logins.values()}
    # A node of 0.1.0 chooses by these names.
    assert sent == {(NAME, ""), ("login.docker.io", ""), (f"shop_{NAME}", "stack-shop"), (f"solo_{NAME}", "")}
    listed = sorted((each.registry, each.stack, each.service) for each in list_logins(state))
    assert listed == [("docker.io", "", ""), (HOST, "", ""), (HOST, "", "solo"), (HOST, "shop", "")]


def test_a_node_has_a_login_only_while_it_needs_it(state: PendingState) -> None:
    """A drained worker cannot keep one by never reporting that its task has ended."""
    task = add_task(state, stack="shop")
    add_task(state, "web:1").status.state = task_states.FAILED
    node = follow(state)
    assert len(node.agent.assigned.logins) == 1
    task.desired_state = task_states.SHUTDOWN
    node.session.task_changed(task.id)
    node.deliver()
    assert not node.agent.assigned.logins


def test_a_node_keeps_its_login_through_the_conversion() -> None:
    """No secret with credentials remains, not even a replaced one."""
    state = old_state()
    task = add_task(state, stack="shop")
    node, transaction = follow(state), Transaction(state, 0)
    convert(transaction)
    for kind, object_id in transaction.written:
        node.session.object_changed((Login if kind is Login else Secret, object_id))
    node.deliver()
    assert pulls_as(node, task) == "bob"
    assert [secret.id for secret in state.all(Secret)] == ["plain"]


def test_a_task_that_refers_to_a_login_does_not_get_it(state: PendingState) -> None:
    """Nothing is sent under the ID in its spec, so this holds on a node of 0.1.0 too."""
    task = add_task(state, stack="shop")
    task.spec.container.secrets.add(secret_id="bob")
    task.spec.container.secrets.add(secret_id="plain")
    task.spec.container.secret_env.add(secret_id="replaced")
    node = follow(state)
    assert {change.assignment.secret.id for change in node.changes} & {"bob", "replaced", "plain"} == {"plain"}
    assert pulls_as(node, task) == "bob"


def test_a_node_mounts_no_login_that_0_1_0_has_sent_or_saved() -> None:
    """The leader may still be old, and a node restarts tasks from its disk while it has no leader."""
    task, login, agent = Task(), old_login("ann", NAME), Assignments()
    task.spec.container.secrets.add(secret_id=login.id)
    received = AssignmentSet(type=ASSIGNMENT_SET_TYPE_COMPLETE)
    received.changes.add().assignment.secret.CopyFrom(login)
    agent.apply(received)
    assert not select_dependencies(task, agent.assigned).secrets
    assert not from_bytes(to_bytes(TaskDependencies(secrets={login.id: login}))).secrets
    assert find_login(IMAGE, "", agent.assigned.logins.values())


def test_a_node_prefers_the_successor_of_a_replaced_login() -> None:
    """A leader of 0.1.0 sends both while tasks of both deploys run."""
    new, old = old_login("new", f"shop_{NAME}", "shop"), old_login("old", f"shop_{NAME}.old", "shop")
    old.spec.annotations.labels[SUPERSEDED_LABEL] = new.id
    for logins in ([new, old], [old, new]):
        assert find_login(IMAGE, "shop", logins) == RegistryLogin.FromString(new.spec.data)


def test_deploy_uses_its_own_credentials(state: PendingState) -> None:
    """A deploy resolves images with its credentials before they are stored."""
    found = [
        credentials_for(state, IMAGE, owner_id="stack-shop", pending=[RegistryLogin(registry=HOST, username="new")]),
        credentials_for(state, IMAGE, owner_id="stack-shop"),
        credentials_for(state, IMAGE),
        credentials_for(state, "elsewhere.example/web"),
    ]
    assert [item and item.username for item in found] == ["new", "bob", "ann", None]


def test_names() -> None:
    """Registry names are derived from images, and the names of logins stay within the length limit."""
    assert [registry_of(image) for image in ("web", "team/web:1", "index.docker.io/x", "localhost/x", "r:1/x@y")] == [
        "docker.io", "docker.io", "docker.io", "localhost", "r:1",
    ]  # fmt: skip
    assert len(login_name("a" * 200 + ".example", "s" * 30)) <= defaults.SECRET_NAME_LENGTH
