"""The agent's checks of bind sources."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.record import TaskRecords
from orch_agent.task.setup.binds import BindRefused, NodePolicy, bind_mount, check_source
from orch_model.access import privileges
from orch_proto.dispatcher_pb2 import AssignedPolicy
from orch_proto.specs_pb2 import ContainerSpec, Team
from orch_proto.types_pb2 import BindOptions, DeviceMapping, Mount

CREATING = Mount(bind=BindOptions(create_host_path=True))


def allowing(*privileges: str, blog: Sequence[str] = (), **fields: Any) -> NodePolicy:
    """Returns a policy with the privileges of the teams shop and blog."""
    teams = {"shop": Team(name="shop", privileges=privileges), "blog": Team(name="blog", privileges=blog)}
    return NodePolicy(teams=teams, **fields)


@pytest.mark.parametrize("source", ["/opt", "/mnt", "//etc", "/srv/../opt", "/srvx", "/", "srv"])
def test_a_team_mounts_only_its_directories(source: str) -> None:
    """No spelling leads out of them."""
    with pytest.raises(BindRefused):
        check_source(source, "shop", allowing("bind:/srv", blog=["bind:/mnt"]), read_only=True)


def test_an_unknown_team_has_no_directory(tmp_path: Path) -> None:
    """A node may learn of a task before its team. The administrators need no rule."""
    assert check_source(str(tmp_path), "", NodePolicy(), read_only=False).may_write
    with pytest.raises(BindRefused, match="for team shop"):
        check_source(str(tmp_path), "shop", NodePolicy(), read_only=True)


@pytest.mark.parametrize("owner", ["", "shop"])
@pytest.mark.parametrize("denied", ["keys", "link"])
def test_a_denied_directory_is_out_of_everyones_reach(tmp_path: Path, owner: str, denied: str) -> None:
    """Neither its parent nor a link leads to it, and the rule may name a link."""
    (tmp_path / "link").symlink_to("keys")
    policy = allowing(f"bind:{tmp_path}", denied=[f"bind:{tmp_path}/{denied}"])
    check_source(f"{tmp_path}/web", owner, policy, read_only=False)
    for name in ("", "keys", "keys/a", "link/a"):
        with pytest.raises(BindRefused, match="ORCHD_DENY"):
            check_source(f"{tmp_path}/{name}", owner, policy, read_only=True)


def test_only_the_administrators_links_extend_a_rule(tmp_path: Path) -> None:
    """An allowed directory may be a link, unless a container could have created that link."""
    (tmp_path / "disk").mkdir()
    (tmp_path / "data").symlink_to("disk")
    (tmp_path / "disk/app").symlink_to("../secret")
    policy = allowing(f"bind:{tmp_path}/data", f"bind:{tmp_path}/data/app", "bind-ro:/")
    assert check_source(f"{tmp_path}/data/x", "shop", policy, read_only=False).path == f"{tmp_path}/disk/x"
    for name in ("data", "disk"):
        with pytest.raises(BindRefused, match="leads out"):
            check_source(f"{tmp_path}/{name}/app", "shop", policy, read_only=True)
    with pytest.raises(BindRefused):
        check_source(f"{tmp_path}/secret", "shop", policy, read_only=False)


@pytest.mark.parametrize(("owner", "kind"), [("shop", "bind"), ("shop", "bind-ro"), ("", "bind")])
def test_a_link_does_not_leave_a_teams_directory(tmp_path: Path, owner: str, kind: str) -> None:
    """A team's links cannot redirect an administrator's mount either."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "alias").symlink_to("mine")
    links = {"current": "v2", "up": "..", "absolute": f"{tmp_path}/bank", "chain": "up", "detour": "v2/../../bank"}
    for name, target in links.items():
        (tmp_path / "mine" / name).symlink_to(target)
    policy = allowing(f"{kind}:{tmp_path}/mine")
    assert check_source(f"{tmp_path}/mine/current", owner, policy, read_only=True).path == f"{tmp_path}/mine/v2"
    for name in ("up", "up/bank", "absolute", "chain/bank", "detour"):
        with pytest.raises(BindRefused, match="leads out"):
            check_source(f"{tmp_path}/mine/{name}", owner, policy, read_only=True)
        with pytest.raises(BindRefused):
            check_source(f"{tmp_path}/alias/{name}", owner, policy, read_only=True)


@pytest.mark.parametrize("target", ["blog", "blog/uploads", "."])
def test_a_link_does_not_join_the_directories_of_two_teams(tmp_path: Path, target: str) -> None:
    """A manager compares only their names."""
    (tmp_path / "shop").symlink_to(target)
    policy = allowing(f"bind-ro:{tmp_path}/shop", blog=[f"bind:{tmp_path}/blog"])
    with pytest.raises(BindRefused, match="another team"):
        check_source(f"{tmp_path}/shop", "shop", policy, read_only=True)


@pytest.mark.parametrize("owner", ["", "shop"])
def test_a_link_does_not_turn_a_data_directory_into_root(tmp_path: Path, owner: str) -> None:
    """It may lead to another disk, but not to the system or to orch's own files."""
    for name, target in (("disk", tmp_path / "big"), ("system", Path("/etc")), ("own", tmp_path / "state")):
        (tmp_path / name).symlink_to(target)

    def check(name: str) -> str:
        policy = allowing(f"bind:{tmp_path}/{name}", daemon_dirs=[f"{tmp_path}/state"])
        return check_source(f"{tmp_path}/{name}", owner, policy, read_only=False).path

    assert check("disk") == f"{tmp_path}/big"
    for name in ("system", "own"):
        with pytest.raises(BindRefused):
            check(name)


def test_a_short_syntax_source_is_created_on_the_only_node(tmp_path: Path) -> None:
    """Elsewhere the task fails. An administrator's mount may even be read-only."""
    path, mount = tmp_path / "a/b", Mount(read_only=True, bind=BindOptions(create_on_only_node=True))
    source = check_source(str(path), "", NodePolicy(), read_only=True)
    with pytest.raises(TaskFailure, match="does not exist"):
        bind_mount(mount, source, "/data")
    bind_mount(mount, source, "/data", is_on_only_node=True)
    assert path.is_dir()


def test_creating_a_source_follows_no_swapped_link(tmp_path: Path) -> None:
    """A link that appears after the check creates nothing at its target."""
    source = check_source(f"{tmp_path}/data/new", "shop", allowing(f"bind:{tmp_path}/data"), read_only=False)
    (tmp_path / "data").symlink_to(tmp_path)
    with pytest.raises(TaskFailure, match="cannot create"):
        bind_mount(CREATING, source, "/x")
    assert not (tmp_path / "new").exists()


def test_read_only_rules_allow_no_writes(tmp_path: Path) -> None:
    """Neither create_host_path nor the propagation turns a read-only rule into write access."""
    policy = allowing(f"bind-ro:{tmp_path}")
    with pytest.raises(BindRefused):
        check_source(str(tmp_path), "shop", policy, read_only=False)
    source = check_source(str(tmp_path), "shop", policy, read_only=True)
    assert "rslave" not in bind_mount(Mount(bind=BindOptions(propagation="rslave")), source, "/x").options
    with pytest.raises(TaskFailure, match="not a valid propagation"):
        bind_mount(Mount(bind=BindOptions(propagation="rw")), source, "/x")
    with pytest.raises(TaskFailure, match="does not exist"):
        bind_mount(CREATING, check_source(f"{tmp_path}/new", "shop", policy, read_only=True), "/x")


@pytest.mark.parametrize("owner", ["", "shop"])
def test_the_state_directory_is_protected_inside_an_allowed_directory(tmp_path: Path, owner: str) -> None:
    """Only its binds directory is available."""
    policy = allowing(f"bind:{tmp_path}", daemon_dirs=[f"{tmp_path}/orch"])
    assert check_source(str(tmp_path), owner, policy, read_only=True).hidden == ("orch",)
    assert check_source(f"{tmp_path}/orch/binds/a", owner, policy, read_only=False).may_write
    for name, read_only in (("", False), ("orch", True), ("orch/volumes", True)):
        with pytest.raises(BindRefused, match="orch's own files"):
            check_source(str(tmp_path / name), owner, policy, read_only=read_only)


def test_the_user_site_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task cannot change the code that `pip install --user` installed."""
    monkeypatch.setattr("site.ENABLE_USER_SITE", True)
    monkeypatch.setattr("site.USER_SITE", f"{tmp_path}/home/.local/lib/site-packages")
    with pytest.raises(BindRefused, match="orch's own files"):
        check_source(f"{tmp_path}/home", "shop", allowing(f"bind:{tmp_path}"), read_only=False)


def test_replaceable_device_paths_need_privileged() -> None:
    """A container could put any device node at such a path."""
    assert privileges.required_by_container(ContainerSpec(devices=[DeviceMapping(host_path="/srv/disk")])) == (
        "privileged",
    )


def test_the_policy_survives_a_restart_of_the_agent(tmp_path: Path) -> None:
    """An agent without a leader applies the rules that it received last."""
    policy = AssignedPolicy(teams=allowing("bind:/srv").teams)
    TaskRecords(tmp_path / "tasks").set_policy(policy)
    assert TaskRecords(tmp_path / "tasks").policy == policy


def test_a_top_level_link_may_lead_an_administrator_to_a_home_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The links are simulated, because a test must not write to the root directory."""
    links = {"/data": "/home/ann", "/home/ann/planted": "/etc"}
    with monkeypatch.context() as patch:
        patch.setattr("sys.prefix", "/opt/orch/current")  # The real one may be in that home directory.
        patch.setattr(os.path, "islink", lambda path: str(path) in links)
        patch.setattr(os.path, "realpath", lambda path: links.get(str(path), str(path)))
        patch.setattr(Path, "readlink", lambda path: Path(links[str(path)]))
        assert check_source("/data", "", NodePolicy(), read_only=False).path == "/home/ann"
        for source, owner in (("/data/planted", ""), ("/data", "shop")):
            with pytest.raises(BindRefused, match="a system path"):
                check_source(source, owner, allowing("bind-ro:/data"), read_only=True)
