"""Converting a task's spec into the runtime's configuration."""

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup import process
from orch_agent.task.setup.container_config import capabilities, container_config, resources, rlimits, user_of
from orch_images.model import ImageConfig
from orch_model.templates.placeholders import NodeFacts, docker_id, expand
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_runtime.config import DEFAULT_CAPABILITIES, compile_config
from orch_runtime.plan import OverlayRootfs

NODE = NodeFacts("node-id", "alpha", "linux", "amd64")
IMAGE = ImageConfig(entrypoint=("/entry",), cmd=("serve", "-v"), env=("A=image", "B=image"), working_dir="/srv")


def task(**container: object) -> objects.Task:
    spec = specs.ContainerSpec(image="web:1", **container)  # type: ignore[arg-type]
    return objects.Task(id="t" * 25, slot=2, service_name="shop_web", spec=specs.TaskSpec(container=spec))


def test_arguments_follow_dockers_rules() -> None:
    """A service's entrypoint discards the image's CMD, a command keeps the image's entrypoint, and [] clears it."""
    assert process.arguments(specs.ContainerSpec(), IMAGE) == ("/entry", "serve", "-v")
    assert process.arguments(specs.ContainerSpec(args=["x"], args_set=True), IMAGE) == ("/entry", "x")
    assert process.arguments(specs.ContainerSpec(args_set=True), IMAGE) == ("/entry",)
    assert process.arguments(specs.ContainerSpec(entrypoint=["/own"], entrypoint_set=True), IMAGE) == ("/own",)
    both = specs.ContainerSpec(entrypoint=["/own"], entrypoint_set=True, args=["a"], args_set=True)
    assert process.arguments(both, IMAGE) == ("/own", "a")


def test_users_and_directories_are_read_as_in_docker() -> None:
    """Unset variables leave parts of `user` empty, and the working directory may contain two dots."""
    users = [user_of(specs.ContainerSpec(user=text), IMAGE) for text in (":", ":5", "5:", "5:6")]
    assert users == [None, "0:5", "5", "5:6"]
    assert container_config(task(working_dir="/a/../b"), IMAGE, ["x"], [], NODE).cwd == "/b"


def test_service_variables_override_the_image() -> None:
    """A service's variable overrides the image's, a bare name unsets it, and templates are expanded."""
    environment = process.environment(task(env=["A=own", "B", "WHO={{.Task.Slot}}@{{.Node.Hostname}}"]), IMAGE, NODE)
    values = dict(entry.split("=", 1) for entry in environment)
    assert values["A"] == "own"
    assert "B" not in values
    assert values["WHO"] == "2@alpha"
    assert values["PATH"]
    assert values["HOSTNAME"] == docker_id("t" * 25)[:12]


def test_unknown_placeholders_are_left_alone() -> None:
    """Unknown placeholders are preserved, because the program may interpret them."""
    assert expand("{{.Foo}} {{ .Service.Name }}", task(), NODE) == "{{.Foo}} shop_web"


def test_capabilities_are_added_and_dropped() -> None:
    """ALL and names with and without CAP_ work as in Docker; an unknown name is refused."""
    assert set(capabilities([], [])) == set(DEFAULT_CAPABILITIES)
    assert "CAP_NET_ADMIN" in capabilities(["net_admin"], [])
    assert capabilities(["CAP_CHOWN"], ["ALL"]) == ["CAP_CHOWN"]
    assert "CAP_KILL" in capabilities(["KILL"], ["KILL"])
    assert "CAP_KILL" not in capabilities(["ALL"], ["KILL"])
    with pytest.raises(TaskFailure, match="NET_SPELL"):
        capabilities(["NET_SPELL"], [])


def test_raw_sockets_on_the_hosts_network_must_be_asked_for() -> None:
    """They would show a task all of the node's traffic, such as the tokens of the web UI."""

    def has_raw_sockets(**container: object) -> bool:
        return "CAP_NET_RAW" in container_config(task(**container), IMAGE, ["x"], [], NODE).capabilities

    host = {"network": "host"}
    assert has_raw_sockets()
    assert not has_raw_sockets(namespaces=host)
    assert not has_raw_sockets(namespaces=host, cap_add=["SYS_NICE"])
    assert has_raw_sockets(namespaces=host, cap_add=["net_raw"])
    assert has_raw_sockets(namespaces=host, cap_add=["ALL"])
    assert has_raw_sockets(namespaces=host, privileges={"privileged": True})


@pytest.mark.parametrize("added", [[], ["NET_RAW"]])
def test_a_teams_task_has_raw_sockets_only_if_it_asks(added: list[str]) -> None:
    """A team needs permission to ask."""
    owned = task(cap_add=added)
    owned.team = "shop"
    bounding = container_config(owned, IMAGE, ["x"], [], NODE).capabilities
    assert ("CAP_NET_RAW" in bounding) == bool(added)


def test_limits_become_quota_shares_and_memory() -> None:
    """Half a CPU is 50 ms per 100 ms, a reserved CPU is 1024 shares, and memory is passed unchanged."""
    desired = resources(
        types.Limits(nano_cpus=500_000_000, memory_bytes=64 << 20), types.Resources(nano_cpus=1_000_000_000)
    )
    assert desired == {
        "cpu_quota_us": 50_000,
        "cpu_period_us": 100_000,
        "cpu_shares": 1024,
        "memory_bytes": 64 << 20,
        "memory_swap_bytes": 128 << 20,
        "pids_max": 4096,
    }


def test_open_files_are_limited_by_default() -> None:
    """The soft limit on open files is 1024 unless the task sets its own."""
    assert rlimits([])["nofile"][0] == 1024
    own = rlimits([types.Ulimit(name="nofile", soft=99, hard=-1)])
    assert own == {"nofile": (99, -1)}


def test_every_configuration_compiles() -> None:
    """The runtime accepts the configurations that the agent generates."""
    request = task(
        cap_add=["NET_ADMIN"],
        sysctls={"net.core.somaxconn": "1024"},
        ulimits=[types.Ulimit(name="core", soft=0, hard=0)],
        read_only_root=True,
        hostname="web-{{.Task.Slot}}",
        shm_size_bytes=1 << 20,
        oom_score_adj=100,
    )
    config = container_config(request, IMAGE, ("/entry",), (), NODE)
    rootfs = OverlayRootfs(lower=("/l",), upper="/u", work="/w")
    plan = compile_config(config, rootfs=rootfs, container_id=request.id)
    assert plan["hostname"] == "web-2"
    assert plan["rootfs"]["readonly"] is True
    assert ["net/core/somaxconn", "1024"] in plan["sysctls"]
    assert plan["process"]["cwd"] == "/srv"


def test_a_plan_does_not_depend_on_the_order_of_maps() -> None:
    """Protobuf orders them differently in each process, and a restarted agent must repeat exactly the same plan."""
    settings = {f"net.{letter}": "1" for letter in "abcdefghijkl"}
    config = container_config(task(sysctls=settings, oci_annotations=settings), IMAGE, ["x"], [], NODE)
    assert list(config.annotations) == list(settings)
    assert list(config.sysctls)[-len(settings) :] == list(settings)
