"""The node policy, and the agent's checks of bind sources."""

from pathlib import Path

import pytest
from orch_model.access.node_policy import Policy

from orch_agent.errors import TaskFailure
from orch_agent.task.record import TaskRecords
from orch_agent.task.setup.binds import BindRefused, BindSource, bind_mount, check_source
from orch_model.access import privileges
from orch_proto.dispatcher_pb2 import AssignedPolicy
from orch_proto.specs_pb2 import ContainerSpec, PolicyRules
from orch_proto.types_pb2 import BindOptions, DeviceMapping, Mount

CREATING = Mount(bind=BindOptions(create_host_path=True))


@pytest.mark.parametrize("source", ["/opt", "/home", "/var/spool", "//etc", "/srv/../opt", "/srvx", "/", "srv"])
def test_unlisted_paths_are_denied(source: str) -> None:
    """The default policy allows only data directories."""
    with pytest.raises(BindRefused):
        check_source(source, Policy.of(), (), read_only=True)


def test_node_exceptions_override_the_cluster() -> None:
    """The most specific level and path decide, and a denied directory cannot be reached through its parent."""
    cluster = PolicyRules(allow=["macvlan", "privileged", "bind-ro:/mnt"], deny=["bind:/mnt", "bind:/srv/keys/"])
    policy = Policy.of((), cluster, PolicyRules(allow=["bind:/mnt/a"], deny=["macvlan", "privileged"]))
    assert not policy.first_refused(["bind:/mnt/a/b", "bind-ro:/mnt/b", "bind:/srv/web"])
    assert not any(map(policy.allows, ["macvlan", "ipvlan", "bind:/mnt/b", "bind-ro:/srv", "bind-ro:/srv/keys/a"]))


def test_only_the_administrators_links_extend_a_rule(tmp_path: Path) -> None:
    """An allowed directory may be a link, unless a container could have created that link."""
    (tmp_path / "disk").mkdir()
    (tmp_path / "data").symlink_to("disk")
    (tmp_path / "disk/app").symlink_to("../secret")
    policy = Policy.of([f"bind:{tmp_path}/data", f"bind:{tmp_path}/data/app", "bind-ro:/"])
    assert check_source(f"{tmp_path}/data/x", policy, (), read_only=False).path == f"{tmp_path}/disk/x"
    for name in ("data", "disk"):
        with pytest.raises(BindRefused, match="leads out"):
            check_source(f"{tmp_path}/{name}/app", policy, (), read_only=True)
    with pytest.raises(BindRefused):
        check_source(f"{tmp_path}/secret", policy, (), read_only=False)


def test_creating_a_source_follows_no_swapped_link(tmp_path: Path) -> None:
    """A link that appears after the check creates nothing at its target."""
    source = check_source(f"{tmp_path}/data/new", Policy.of([f"bind:{tmp_path}/data"]), (), read_only=False)
    (tmp_path / "data").symlink_to(tmp_path)
    with pytest.raises(TaskFailure, match="cannot create"):
        bind_mount(CREATING, source, "/x")
    assert not (tmp_path / "new").exists()


def test_read_only_rules_allow_no_writes(tmp_path: Path) -> None:
    """Neither create_host_path nor the propagation turns a read-only rule into write access."""
    source = BindSource(str(tmp_path), may_write=False)
    assert "rslave" not in bind_mount(Mount(bind=BindOptions(propagation="rslave")), source, "/x")["options"]
    with pytest.raises(TaskFailure, match="not a valid propagation"):
        bind_mount(Mount(bind=BindOptions(propagation="rw")), source, "/x")
    with pytest.raises(TaskFailure, match="does not exist"):
        bind_mount(CREATING, BindSource(f"{tmp_path}/new", may_write=False), "/x")


def test_the_state_directory_is_protected_inside_an_allowed_directory() -> None:
    """Only its binds directory is available."""
    own = ["/srv/orch"]
    assert check_source("/srv", Policy.of(), own, read_only=True).hidden == ("orch",)
    assert check_source("/srv/orch/binds/a", Policy.of(), own, read_only=False).may_write
    for source, read_only in (("/srv", False), ("/srv/orch", True), ("/srv/orch/volumes", True)):
        with pytest.raises(BindRefused, match="orch's own files"):
            check_source(source, Policy.of(), own, read_only=read_only)


def test_the_user_site_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """A task cannot change the code that `pip install --user` installed."""
    monkeypatch.setattr("site.ENABLE_USER_SITE", True)
    monkeypatch.setattr("site.USER_SITE", "/srv/home/.local/lib/site-packages")
    with pytest.raises(BindRefused, match="orch's own files"):
        check_source("/srv/home", Policy.of(), [], read_only=False)


def test_replaceable_device_paths_need_privileged() -> None:
    """A container could put any device node at such a path."""
    assert privileges.required_by_container(ContainerSpec(devices=[DeviceMapping(host_path="/srv/disk")])) == (
        "privileged",
    )


def test_the_policy_survives_a_restart_of_the_agent(tmp_path: Path) -> None:
    """An agent without a leader applies the rules that it received last."""
    policy = AssignedPolicy(node=PolicyRules(deny=["bind:/srv"]))
    TaskRecords(tmp_path / "tasks").set_policy(policy)
    assert TaskRecords(tmp_path / "tasks").policy == policy
