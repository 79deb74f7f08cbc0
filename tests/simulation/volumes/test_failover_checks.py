"""Automatic failover is refused where fencing could be bypassed, and status says when it would not happen."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from orch_manager.admission.volume_policies import check_policies
from orch_manager.state.volumes.copies import CURRENT
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.tables import State
from orch_manager.store.transaction import Transaction
from orch_model.volumes.anonymous import anonymous_name
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Node, Service, Volume, VolumeCopy
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME
from orch_rpc.errors import FailedPrecondition
from support.simulation.lease_harness import OLD, STANDBY, VOLUME, LeaseHarness, leased
from support.simulation.virtual_time import run

CONTAINER_ID = "c" * 25


def service(name: str, *mounts: str, sidecar_of: str = "", **container: Any) -> Service:
    """Returns a service with mounts such as "data", "data:ro" or "/srv"."""
    found = Service(id=name)
    found.spec.annotations.name = name
    found.spec.mode.replicated.replicas = 1
    found.spec.task.container.CopyFrom(ContainerSpec(**container))
    if sidecar_of:
        found.spec.task.container.namespaces.network = f"service:{sidecar_of}"
    for mount in mounts:
        source, _, mode = mount.partition(":")
        added = found.spec.task.container.mounts.add(source=source, target="/mnt", read_only=mode == "ro")
        added.type = MOUNT_TYPE_BIND if source.startswith("/") else MOUNT_TYPE_VOLUME
        if source.startswith("pipes"):
            added.volume.driver.options.update(type="tmpfs", device="tmpfs")
        elif source == "nfs":
            added.volume.driver.options.update(type="nfs", device=":/export")
    return found


def admit(new: Service, *existing: Service) -> None:
    state = State()
    volume = Volume(id=VOLUME, spec={"standby_ms": 60_000, "failover": {"max_loss_ms": 300_000}})
    volume.spec.annotations.name = VOLUME
    for each in (volume, *existing):
        state.put(each)
    check_policies(state, [new], "cannot deploy")


REFUSED = {
    "tmpfs volume": (service("db", VOLUME, "pipes"), service("app", "pipes")),
    "read-only mount": (service("db", VOLUME, "pipes"), service("app", "pipes:ro")),
    "volume of a slot": (service("db", VOLUME, "pipes-{{.Task.Slot}}"), service("app", "pipes-2")),
    "host path": (service("db", VOLUME, "/srv/sockets:ro"), service("app", "/srv")),
    "through a reader": (service("db", f"{VOLUME}:ro", "pipes"), service("app", "pipes")),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_mount_shared_with_an_unfenced_service_is_refused_in_either_order(case: str) -> None:
    db, app = REFUSED[case]
    for first, second in ((db, app), (app, db)):
        admit(first)
        with pytest.raises(FailedPrecondition, match=r"service app shares .* with service db"):
            admit(second, first)


def test_a_container_may_mount_a_restored_volume_beside_one_with_a_standby() -> None:
    """A failover leaves containers behind anyway, so only a service needs a standby for each of its volumes."""
    comparing = service("diff", VOLUME, "trial")
    with pytest.raises(FailedPrecondition, match="give trial a standby too"):
        admit(comparing)
    comparing.spec.task.standalone.SetInParent()
    admit(comparing)


def test_a_container_cannot_borrow_an_anonymous_volume_of_a_fenced_one() -> None:
    borrower = service("app", anonymous_name(CONTAINER_ID, "/run"))
    borrower.spec.task.standalone.SetInParent()
    with pytest.raises(FailedPrecondition, match="container app shares volume anon-"):
        admit(borrower, service(CONTAINER_ID, VOLUME))


@pytest.mark.parametrize(
    "member",
    [
        service("side", sidecar_of="db", cap_add=["SYS_PTRACE"]),
        service("side", "/srv", sidecar_of="db"),
        service("job", f"{VOLUME}:ro", "nfs"),
        service("job", f"{VOLUME}:ro", "/var/run/docker.sock:ro"),
        service("job", VOLUME, namespaces={"ipc": "host"}),
        service("job", VOLUME, devices=[{"host_path": "/dev/vsock"}]),
        service("job", VOLUME, privileges={"seccomp": "unconfined"}),
    ],
    ids=["capability", "bind", "nfs", "docker socket", "ipc", "device", "seccomp"],
)
def test_whatever_is_not_known_to_be_harmless_is_refused(member: Service) -> None:
    with pytest.raises(FailedPrecondition, match="could not be fenced"):
        admit(member, service("db", VOLUME))


def test_an_ordinary_stack_is_admitted() -> None:
    """The exporter is fenced because it mounts the volume, and the proxy because it is a sidecar."""
    admit(
        service("db", VOLUME, "pipes", "/etc/localtime:ro", "nfs:ro", cap_add=["chown", "CAP_IPC_LOCK"]),
        service("exporter", f"{VOLUME}:ro", "pipes"),
        service("proxy", "pipes", sidecar_of="db"),
        service("web", "/etc/localtime:ro", "/srv/uploads", "pipes2", privileges={"privileged": True}),
    )


def test_a_stack_that_an_earlier_version_admitted_can_be_deployed_again() -> None:
    db, app = REFUSED["tmpfs volume"]
    admit(db, db, app)


def simulated(scenario: Callable[[LeaseHarness], Awaitable[None]]) -> Callable[[Path], None]:
    async def whole(folder: Path) -> None:
        async with leased(folder) as harness:
            await scenario(harness)

    def test(tmp_path: Path) -> None:
        run(whole(tmp_path))

    return test


async def create(harness: LeaseHarness, *items: Service | Volume | VolumeCopy) -> None:
    def write(transaction: Transaction) -> None:
        for item in items:
            transaction.create(item)

    await harness.store.update(write, reason="test")


def second_volume(harness: LeaseHarness, name: str) -> tuple[Volume, VolumeCopy]:
    copy = new_copy(name, OLD)
    copy.state = CURRENT
    copy.standby.CopyFrom(harness.copy.standby)
    return Volume(id=name, spec={"annotations": {"name": name}, "standby_ms": 60_000}), copy


async def warning(harness: LeaseHarness) -> str:
    """Returns why the volume would not fail over, while its node is healthy."""
    await asyncio.sleep(20)
    assert harness.answers()
    assert not any(each.is_due for each in harness.failovers.troubles)
    return "".join(each.why for each in harness.failovers.troubles)


@simulated
async def test_a_volume_that_cannot_be_fenced_keeps_serving_and_never_fails_over(harness: LeaseHarness) -> None:
    """After an upgrade, it loses the lease that the earlier version gave it."""
    await create(harness, *REFUSED["tmpfs volume"])
    assert "app shares volume pipes" in await warning(harness)
    assert (harness.copy.is_leased, harness.fences["first"]) == (False, math.inf)
    requests = harness.requests
    await asyncio.sleep(30)
    assert harness.requests == requests
    harness.cut()
    await asyncio.sleep(120)
    assert harness.failed_over_s is None


@simulated
async def test_half_a_group_is_reported(harness: LeaseHarness) -> None:
    await create(harness, service("db", VOLUME, "wal"), *second_volume(harness, "wal"))
    assert await warning(harness) == "wal is in the same group, and has no failover"


@simulated
async def test_a_volume_that_stays_behind_is_reported_only_if_a_writer_needs_it(harness: LeaseHarness) -> None:
    await create(harness, service("db", VOLUME), service("dump", f"{VOLUME}:ro", "dumps"))
    await create(harness, *second_volume(harness, "dumps"))
    assert not await warning(harness)
    await create(harness, service("importer", VOLUME, "dumps:ro"))
    assert "also need dumps" in await warning(harness)


@simulated
async def test_a_constraint_that_excludes_the_standby_is_reported(harness: LeaseHarness) -> None:
    db = service("db", VOLUME)
    db.spec.task.placement.constraints.append(f"node.id=={OLD}")
    await create(harness, db)
    assert "db cannot run on" in await warning(harness)
    await harness.edit(Service, "db", lambda edited: edited.spec.task.ClearField("placement"))
    assert not await warning(harness)


@simulated
async def test_a_standby_that_is_too_old_or_down_is_reported(harness: LeaseHarness) -> None:
    assert not await warning(harness)
    await asyncio.sleep(280)
    assert "max_loss is 5m" in await warning(harness)
    await harness.edit(Node, STANDBY, lambda node: setattr(node.status, "state", NODE_STATE_DOWN))
    assert "which is down" in await warning(harness)
