"""Registry logins reach only the nodes that need them, and no task."""

import pytest

from orch_agent.image_jobs.registry_logins import find_login
from orch_agent.task.dependencies import select_dependencies
from orch_manager.api.logins import list_logins
from orch_manager.state import task_states
from orch_manager.state.logins import CLUSTER, credentials_for, login_id, write_logins
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.images.registries import login_name, registry_of
from orch_proto import defaults
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Cluster, Secret, Service, Stack, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Annotations
from support.followers import Follower

HOST = "registry.example:5000"
NAME = "login.registry.example_5000"
IMAGE = f"{HOST}/web:1"


@pytest.fixture
def state() -> PendingState:
    """A state in which the cluster, the stack shop and the service solo have logins."""
    stored = State()
    stored.put(Cluster(id="c"))
    stored.put(Secret(id="plain"))
    for name in ("shop", "solo"):
        stored.put(Stack(id=f"stack-{name}", annotations=Annotations(name=name)))
        stored.put(Service(id=f"service-{name}", spec=ServiceSpec(annotations=Annotations(name=name))))
    pending = PendingState(stored)
    for owner, registry, user in (
        (CLUSTER, HOST, "ann"),
        (CLUSTER, "docker.io", "hub"),
        ("stack-shop", HOST, "bob"),
        ("service-solo", HOST, "cat"),
    ):
        write_logins(Transaction(pending, 0), owner, [RegistryLogin(registry=registry, username=user, password="pw")])
    return pending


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


def test_a_task_that_refers_to_a_login_does_not_get_it(state: PendingState) -> None:
    """The node has the login, but only to pull the image."""
    task = add_task(state, stack="shop")
    task.spec.container.secrets.add(secret_id=login_id("stack-shop", HOST))
    task.spec.container.secrets.add(secret_id="plain")
    node = follow(state)
    assert list(select_dependencies(task, node.agent.assigned).secrets) == ["plain"]
    assert pulls_as(node, task) == "bob"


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
