"""Registry credentials reach only the nodes that need them."""

from __future__ import annotations

import pytest

from followers import Follower
from orch_manager.admission import validation
from orch_manager.state import task_states
from orch_manager.state.logins import check_mountable, credentials_for
from orch_manager.state.queries import redacted
from orch_manager.store.tables import State
from orch_model.images.registries import login_name, registry_of, stack_of
from orch_proto import defaults
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Secret, Stack, Task
from orch_rpc.errors import InvalidArgument

HOST = "registry.example:5000"


def login(identifier: str, registry: str, stack: str = "", user: str = "ann") -> Secret:
    secret = Secret(id=identifier, stack_id=f"{stack}-id" if stack else "")
    secret.spec.annotations.name = login_name(registry, stack)
    secret.spec.registry = registry
    secret.spec.data = RegistryLogin(registry=registry, username=user, password="pw").SerializeToString()
    return secret


def task(identifier: str, image: str, node_id: str, stack: str = "shop") -> Task:
    created = Task(id=identifier, node_id=node_id, desired_state=task_states.RUNNING, stack_id=f"{stack}-id")
    created.status.state = task_states.ASSIGNED
    created.spec.container.image = image
    return created


@pytest.fixture
def state() -> State:
    created = State()
    for name in ("shop", "other"):
        stack = Stack(id=f"{name}-id")
        stack.annotations.name = name
        created.put(stack)
    for secret in (login("cluster", HOST), login("hub", "docker.io"), login("shops", HOST, "shop", user="bob")):
        created.put(secret)
    return created


def secrets_of(state: State, node_id: str) -> set[str]:
    node = Follower(node_id, state)
    node.deliver()
    return set(node.agent.assigned.secrets)


def test_node_gets_credentials_for_its_tasks(state: State) -> None:
    """A stack's credentials take precedence over the cluster's. A finished task needs none."""
    state.put(task("1", f"{HOST}/web:1", "a"))
    state.put(task("2", f"{HOST}/web:1", "b", stack="other"))
    state.put(task("3", "web:1", "c"))
    state.put(task("4", "elsewhere.example/web:1", "d"))
    ended = task("5", "web:1", "e")
    ended.status.state = task_states.FAILED
    state.put(ended)
    assert [secrets_of(state, node_id) for node_id in "abcde"] == [{"shops"}, {"cluster"}, {"hub"}, set(), set()]


def test_deploy_uses_its_own_credentials(state: State) -> None:
    """A deploy resolves images with its credentials before they are stored."""
    pending_secrets = [login("new", HOST, "shop", user="cat").spec]
    found = [
        credentials_for(state, f"{HOST}/web", stack="shop", pending_secrets=pending_secrets),
        credentials_for(state, f"{HOST}/web", stack="shop"),
        credentials_for(state, f"{HOST}/web"),
        credentials_for(state, "elsewhere.example/web"),
    ]
    assert [item and item.username for item in found] == ["cat", "bob", "ann", None]


def test_credentials_are_never_shown_or_mounted() -> None:
    """The control API hides credentials, and rejects a service that mounts them."""
    secret = login("cluster", HOST)
    assert b"pw" not in redacted(secret).SerializeToString()
    with pytest.raises(InvalidArgument, match="no task can read"):
        check_mountable(secret, "cannot deploy")


def test_malformed_credentials_are_rejected() -> None:
    """A credentials secret must have the right name and format."""
    good = login("x", HOST).spec
    assert not list(validation.secret(good))
    assert not list(validation.secret(login("x", HOST, "shop").spec))
    for change in ({"data": b"\xff"}, {"data": b"\n\x01a"}, {"registry": "other.example"}):
        bad = login("x", HOST).spec
        for key, value in change.items():
            setattr(bad, key, value)
        assert list(validation.secret(bad)), change


def test_names() -> None:
    """Registry names are derived from images, and secret names stay within the length limit."""
    assert [registry_of(image) for image in ("web", "team/web:1", "index.docker.io/x", "localhost/x", "r:1/x@y")] == [
        "docker.io", "docker.io", "docker.io", "localhost", "r:1",
    ]  # fmt: skip
    assert login_name(HOST, "my_shop") == "my_shop_login.registry.example_5000"
    assert stack_of(login_name(HOST, "my_shop")) == "my_shop"
    assert stack_of(login_name(HOST)) == ""
    assert len(login_name("a" * 200 + ".example", "s" * 30)) <= defaults.SECRET_NAME_LENGTH


def test_stopping_task_gets_no_credentials(state: State) -> None:
    """A drained worker cannot keep receiving credentials by never reporting that its task has ended."""
    stopping = task("1", f"{HOST}/web:1", "a")
    stopping.desired_state = task_states.SHUTDOWN
    state.put(stopping)
    assert secrets_of(state, "a") == set()
