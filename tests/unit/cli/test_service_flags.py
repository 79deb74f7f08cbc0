"""The flags of ``orch service create`` and ``update``."""

import pytest

from orch_cli.dispatch import parse
from orch_cli.errors import UsageError
from orch_cli.service_flags.editing import build_spec
from orch_proto.specs_pb2 import ServiceSpec


def built(words: str, stored: ServiceSpec | None = None) -> ServiceSpec:
    _, arguments = parse("service", "create" if stored is None else "update", words.split(), "")
    return build_spec(arguments, stored)[0]


def test_switch_values_end_at_the_image() -> None:
    """The last value of a switch counts, and the container's own arguments are left alone."""
    container = built("-dtu root --init --init=false --read-only=true web run --init=false -- -t").task.container
    assert (container.tty, container.user, container.init, container.read_only_root) == (True, "root", False, True)
    assert container.args == ["run", "--init=false", "--", "-t"]


def test_update_keeps_everything_else() -> None:
    """An update changes only what it names, and keeps what Docker's form cannot express."""
    stored = built("--read-only -p 81:80 --network host --cap-drop all web")
    stored.endpoint.ports[0].host_ip = "127.0.0.1"
    assert built("web", stored) == stored
    updated = built("web --read-only=false --args -v", stored)
    assert (updated.endpoint, updated.task.container.args) == (stored.endpoint, ["-v"])
    assert not updated.task.container.read_only_root


def test_capability_flags_match_any_spelling() -> None:
    """Adding a capability again changes nothing, and dropping one revokes it."""
    stored = built("web")
    stored.task.container.cap_add.extend(["SYS_TIME", "kill"])
    assert built("web --cap-add CAP_KILL", stored) == stored
    assert built("web --cap-drop sys_time", stored).task.container.cap_add == ["kill"]


def test_job_counts_and_swap() -> None:
    """A job runs all its tasks at once by default, and swap comes on top of the memory limit."""
    spec = built("--mode replicated-job --replicas 3 --limit-memory 8m --memory-swap 2m web")
    assert spec.mode.replicated_job.max_concurrent == spec.mode.replicated_job.total_completions == 3
    assert spec.task.resources.limits.memory_swap_bytes == 10 * 2**20


@pytest.mark.parametrize(
    "words",
    [
        "--replicas 2 --mode global",
        "--max-concurrent 1",
        "--detach=maybe",
        "--mount src=a",
        "--mount dst=/a,tmpfs-size=1m",
        "--publish 127.0.0.1:80:80",
        "--update-order random",
        "--credential-spec file://a",
        "--no-healthcheck --health-retries 1",
        "--env-file /missing",
        "--ulimit nofile",
    ],
)
def test_errors_name_the_flag(words: str) -> None:
    """Invalid and unsupported values are refused."""
    with pytest.raises(UsageError, match=words.replace("=", " ").split()[0]):
        built(f"{words} web")
