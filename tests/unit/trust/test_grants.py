"""Which privileges amount to root, how rules are merged, and what a grant allows on a node."""

from __future__ import annotations

import contextvars
from pathlib import Path

import pytest
from orch_model.access.node_policy import Policy

from orch_agent.errors import TaskFailure
from orch_agent.local_control.scope import require_admin_for_names, require_unprotected
from orch_agent.task.setup.binds import BindRefused, bind_mount, check_source
from orch_model.access.image_scope import ImageScope
from orch_model.access.risks import amounts_to_root, fewest_rules
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import PolicyRules
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, BindOptions, Mount
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import PermissionDenied

ROOT = """
privileged host-pid device-rules docker-api:admin cap:SYS_ADMIN cap:ALL device:/dev device:/dev/sda device:/dev/mem
bind:/ bind:/etc/cron.d bind:/etc/localtime bind:/usr/local/bin bind:/var bind:/var/run bind:/root bind:/root/.ssh
bind:/home bind:/home/ann bind:/opt bind:/sys bind:/lib/modules bind:/var/spool/cron bind-ro:/ bind-ro:/etc
bind-ro:/etc/shadow bind-ro:/var/lib/orch bind-ro:/var/lib bind-ro:/run/dbus bind-ro:/srv/a/podman.sock
bind-ro:/proc bind-ro:/home/ann/.ssh bind-ro:/var/lib/docker/volumes
"""
NOT_ROOT = """
host-network macvlan network-volumes docker-api:deploy device:/dev/dri device:/dev/net/tun device:/dev/ttyUSB0
bind:/root/app/data bind:/home/ann/app/data bind:/opt/app bind:/DATA/AppData bind:/var/www bind:/var/lib/app
bind:/var/lib/orch/binds/a bind:/etcetera bind-ro:/etc/localtime bind-ro:/lib/modules bind-ro:/sys bind-ro:/var/log
"""


def test_what_amounts_to_root() -> None:
    """System paths, credentials, sockets and disks do. Application data, even in a home directory, does not."""
    assert [privilege for privilege in (ROOT + NOT_ROOT).split() if amounts_to_root(privilege)] == ROOT.split()


@pytest.mark.parametrize(
    ("privileges", "rules"),
    [
        ("bind:/home/ann/app/a bind:/home/ann/app/b/c bind-ro:/home/ann/app/d", "bind:/home/ann/app"),
        ("bind:/home/ann/a bind:/home/ann/b", "bind:/home/ann/a bind:/home/ann/b"),
        ("bind:/opt/a bind:/opt/b", "bind:/opt/a bind:/opt/b"),
        ("bind:/var/lib/a bind:/var/lib/b", "bind:/var/lib/a bind:/var/lib/b"),
        ("bind-ro:/ bind-ro:/proc bind:/opt/a/b macvlan macvlan", "bind-ro:/ bind:/opt/a/b macvlan"),
        ("bind:/opt/a/x{{.Task.Slot}}/y", "bind:/opt/a"),
    ],
)
def test_rules_are_merged_without_becoming_dangerous(privileges: str, rules: str) -> None:
    """The common directory replaces its paths, unless it is a system, home or top-level directory."""
    assert fewest_rules(privileges.split()) == rules.split()


def test_a_node_honours_grants_below_its_rules(tmp_path: Path) -> None:
    """A grant allows a source unless a rule denies it or the policy is strict."""
    source, grants = f"{tmp_path}/data", [f"bind:{tmp_path}/data"]
    assert check_source(source, Policy.of(), (), read_only=False, grants=grants).may_write
    for rules in (PolicyRules(deny=[f"bind:{tmp_path}"]), PolicyRules(strict=True)):
        with pytest.raises(BindRefused):
            check_source(source, Policy.of(cluster=rules), (), read_only=False, grants=grants)


def test_a_link_does_not_turn_a_grant_into_root(tmp_path: Path) -> None:
    """A granted data directory may be a link to another disk, but not to the system or to orch's own files."""
    for name, target in (("disk", tmp_path / "big"), ("system", Path("/etc")), ("own", tmp_path / "state")):
        (tmp_path / name).symlink_to(target)

    def check(name: str) -> str:
        source, own = f"{tmp_path}/{name}", [f"{tmp_path}/state"]
        return check_source(source, Policy.of(), own, read_only=False, grants=[f"bind:{source}"]).path

    assert check("disk") == f"{tmp_path}/big"
    for name in ("system", "own"):
        with pytest.raises(BindRefused):
            check(name)


def test_another_stacks_link_does_not_extend_a_grant(tmp_path: Path) -> None:
    """A link is not trusted in a directory that the deployers of another stack can write to."""
    (tmp_path / "apps").mkdir()
    (tmp_path / "apps/blog").symlink_to("../secret")
    granted = {"shop": f"bind:{tmp_path}/apps", "blog": f"bind:{tmp_path}/apps/blog"}
    rules = PolicyRules(stack_grants=[{"stack": stack, "privileges": [rule]} for stack, rule in granted.items()])
    with pytest.raises(BindRefused):
        check_source(f"{tmp_path}/apps/blog", Policy.of(cluster=rules).with_grants("blog"), (), read_only=False)


def test_a_link_does_not_reach_a_neighbour(tmp_path: Path) -> None:
    """In a shared directory, a link may point only into the directory that holds it."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/current").symlink_to("v2")
    (tmp_path / "mine/escape").symlink_to("../protected")
    policy = Policy.of([f"bind:{tmp_path}"])
    assert check_source(f"{tmp_path}/mine/current", policy, (), read_only=False).path == f"{tmp_path}/mine/v2"
    with pytest.raises(BindRefused, match="leads out"):
        check_source(f"{tmp_path}/mine/escape", policy, (), read_only=False)


def test_a_short_syntax_source_is_created_on_the_only_node(tmp_path: Path) -> None:
    """Elsewhere the task fails. An administrator's grant is enough even for a read-only mount."""
    path, mount = tmp_path / "a/b", Mount(read_only=True, bind=BindOptions(create_on_only_node=True))
    source = check_source(str(path), Policy.of(), (), read_only=True, grants=[f"bind-ro:{path}"])
    with pytest.raises(TaskFailure, match="does not exist"):
        bind_mount(mount, source, "/data")
    bind_mount(mount, source, "/data", is_on_only_node=True)
    assert path.is_dir()


def test_protected_tags_are_reserved_in_every_spelling() -> None:
    """Builds and archives cannot take the tag or forge its digest, but other tags are free."""
    scope = ImageScope(reserved=("app:latest",))
    assert all(map(scope.refusal, ("app", "docker.io/library/app:latest", f"app:2@sha256:{'0' * 64}")))
    assert not any(map(scope.refusal, ("app:2", "application")))


def test_a_worker_protects_granted_tasks_too() -> None:
    """Its own Docker API lets a deployer enter neither such a task nor one that shares its volume, nor tag images."""
    granted, sharing, plain = (Task(id=name, service_name=name) for name in ("granted", "sharing", "plain"))
    granted.spec.container.privileges.privileged = True
    granted.spec.grants.append("privileged")
    for task in (granted, sharing):
        task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data")
    tasks, context = (granted, sharing, plain), contextvars.copy_context()
    context.run(calling_as, Caller(CallerKind.USER, "dave", user_role=UserRole.DEPLOY))
    for task in (granted, sharing):
        with pytest.raises(PermissionDenied):
            context.run(require_unprotected, task, tasks, Policy.of())
        context.run(require_unprotected, task, tasks, Policy.of(["privileged"]))
    context.run(require_unprotected, plain, tasks, Policy.of())
    with pytest.raises(PermissionDenied):
        context.run(require_admin_for_names, "image_tag")
