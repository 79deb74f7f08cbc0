"""No deploy takes away what the stable revision needs, on a whole manager in virtual time.

Volume policies, networks, secrets, configs, quotas and the ports of other services do not roll back with a service.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf import text_format

from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec, missing_references
from orch_manager.state.volumes.protection import policies_of
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.errors import FailedPrecondition, PolicyRefusal
from support.simulation.cluster import MIB, service, stack
from support.simulation.shop_harness import BROKEN, ROLL_BACK, V2, VOLUME, deployed, shop, web_tasks, with_extras
from support.simulation.virtual_time import run

ONE = "mode {replicated {replicas: 1}}"
STANDBY = {"standby_ms": 60_000}
FAILOVER = {**STANDBY, "failover": {"max_loss_ms": 300_000}}
BIND_MOUNT = 'task {container {mounts {type: MOUNT_TYPE_BIND source: "/srv/dumps" target: "/dumps"}}}'
SECOND_VOLUME = 'task {container {mounts {type: MOUNT_TYPE_VOLUME source: "logs" target: "/logs"}}}'
ANY_COPY = "task {placement {ignore_volume_location: true}}"
HOST_PORT = "endpoint {ports {published_port: 8080 target_port: 80 mode: PUBLISH_MODE_HOST}}"
REFUSAL = "must keep working if this release fails.*service shop_web.*once that release has succeeded"


def database(fields: str = "", **policies: Any) -> StackSpec:
    spec = shop(ONE + VOLUME + fields)
    spec.volumes.add(annotations={"name": "data"}, **policies)
    return spec


@pytest.mark.parametrize(
    ("old_fields", "policies"),
    [(BIND_MOUNT, FAILOVER), (SECOND_VOLUME, STANDBY), (ANY_COPY, STANDBY)],
    ids=["bind mount", "second volume", "any copy"],
)
def test_a_volume_policy_must_suit_the_stable_revision(old_fields: str, policies: dict[str, Any]) -> None:
    """The policy is refused until the revision that allows it has succeeded, and the advice works."""

    async def scenario() -> None:
        async with deployed(database(old_fields)) as cluster:
            with pytest.raises(FailedPrecondition, match=REFUSAL):
                await cluster.apply(database(**policies))
            await cluster.apply(database())
            with pytest.raises(FailedPrecondition, match=REFUSAL):
                await cluster.apply(database(**policies))
            await asyncio.sleep(15)
            await cluster.apply(database(**policies))
            assert policies_of(cluster.store, "data").standby_ms

    run(scenario())


def test_a_volume_policy_must_suit_the_service_that_a_rename_replaces() -> None:
    """The old service stops first, because it writes the volume. A rollback must be able to bring it back."""

    async def scenario() -> None:
        async with deployed(database(BIND_MOUNT)) as cluster:
            renamed = database(**FAILOVER)
            renamed.services[0].annotations.name = "shop_db"
            with pytest.raises(FailedPrecondition, match=REFUSAL):
                await cluster.apply(renamed)
            del renamed.services[:]  # Without a new service, no release can fail.
            await cluster.apply(renamed)

    run(scenario())


def test_the_static_address_of_the_stable_revision_stays_taken() -> None:
    """That holds although its task has stopped for the new revision."""

    def with_addresses(fields: str, **addresses: str) -> StackSpec:
        spec = shop(ONE + fields)
        spec.networks[0].ipam.pools.add(subnet="10.99.0.0/24")
        spec.services.append(service("other", 1))
        for each, name in zip(spec.services, ("web", "other"), strict=True):
            each.task.networks[0].ipv4_address = addresses.get(name, "")
        return spec

    async def scenario() -> None:
        async with deployed(with_addresses("", web="10.99.0.200")) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(with_addresses(BROKEN, web="10.99.0.201"))
            with pytest.raises(FailedPrecondition, match="fixed address of the stable revision of service shop_web"):
                await cluster.apply(with_addresses(BROKEN, web="10.99.0.201", other="10.99.0.200"))
            await cluster.deploy(with_addresses("", web="10.99.0.201"))
            await cluster.apply(with_addresses("", web="10.99.0.201", other="10.99.0.200"))

    run(scenario())


def test_the_stable_revision_keeps_its_share_of_the_quota() -> None:
    """Another service gets the memory only when the revision with the lower limit has succeeded."""

    def with_limits(web_mib: int, other_mib: int) -> StackSpec:
        spec = stack(service("web", 1), service("other", 1))
        for each, limit_mib in zip(spec.services, (web_mib, other_mib), strict=True):
            each.task.resources.limits.memory_bytes = limit_mib * MIB
        return spec

    async def scenario() -> None:
        async with deployed() as cluster:
            await cluster.set_team(memory_bytes=100 * MIB)
            await cluster.deploy(with_limits(70, 30))
            with pytest.raises(PolicyRefusal, match=r"140 MiB are needed while the stable.*lower limits first"):
                await cluster.apply(with_limits(30, 70))
            await cluster.deploy(with_limits(30, 30))
            await cluster.deploy(with_limits(30, 70))
            await cluster.converge()

    run(scenario())


def test_the_host_port_of_the_stable_revision_stays_taken() -> None:
    async def scenario() -> None:
        async with deployed(shop(ONE + HOST_PORT)) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            moved = shop(ONE + V2)
            moved.services.append(text_format.Merge(HOST_PORT, service("other", 1)))
            with pytest.raises(FailedPrecondition, match="8080"):
                await cluster.apply(moved)
            await cluster.deploy(shop(ONE + BROKEN))
            with pytest.raises(FailedPrecondition, match="8080"):
                await cluster.apply(moved)
            await cluster.deploy(shop(ONE + V2))
            await cluster.deploy(moved)
            await cluster.converge()

    run(scenario())


def with_new_contents(fields: str) -> StackSpec:
    spec = with_extras(b"two")
    text_format.Merge(fields, spec.services[0])
    return spec


def with_volume_options(fields: str) -> StackSpec:
    options = {"type": "tmpfs", "device": "tmpfs"}
    spec = shop(VOLUME + fields)
    spec.volumes.add(annotations={"name": "data"}, driver_options=options)
    spec.services[0].task.container.mounts[0].volume.driver.options.update(options)
    return spec


@pytest.mark.parametrize("failure_action", ["", ROLL_BACK], ids=["pause", "rollback"])
@pytest.mark.parametrize("change", [shop, with_new_contents, with_volume_options], ids=["prune", "contents", "volume"])
def test_the_stable_revision_gets_new_tasks_after_a_failed_release(
    change: Callable[[str], StackSpec], failure_action: str
) -> None:
    """They have its own networks, secrets, configs and volume options, which the release has pruned or changed."""

    async def scenario() -> None:
        first = with_extras()
        first.volumes.add(annotations={"name": "data"})
        text_format.Merge(VOLUME, first.services[0])
        async with deployed(first) as cluster:
            stable = copy_spec(cluster.web.spec)
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(change(BROKEN + failure_action))
            serving = cluster.running().keys()
            for agent in cluster.agents:
                agent.end_programs(task_states.FAILED)
            await asyncio.sleep(15)
            fresh = [task for task in web_tasks(cluster) if task.id in cluster.running().keys() - serving]
            assert len(fresh) == len(serving) >= 2
            assert all(task.spec == stable.task for task in fresh)
            assert not missing_references(cluster.store, stable)

    run(scenario())
