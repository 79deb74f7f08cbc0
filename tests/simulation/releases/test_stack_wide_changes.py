"""No deploy takes away what the stable revision needs, on a whole manager in virtual time.

Volume policies, networks, secrets and configs belong to the stack, so they do not roll back with a service.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from orch_manager.state import task_states
from orch_manager.state.protection import policies_of
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import service
from support.simulation.shop_harness import BROKEN, ROLL_BACK, VOLUME, deployed, shop, with_extras
from support.simulation.virtual_time import run

ONE = "mode {replicated {replicas: 1}}"
STANDBY = {"standby_ms": 60_000}
FAILOVER = {**STANDBY, "failover": {"max_loss_ms": 300_000}}
BIND_MOUNT = 'task {container {mounts {type: MOUNT_TYPE_BIND source: "/srv/dumps" target: "/dumps"}}}'
SECOND_VOLUME = 'task {container {mounts {type: MOUNT_TYPE_VOLUME source: "logs" target: "/logs"}}}'
ANY_COPY = "task {placement {ignore_volume_location: true}}"
REFUSAL = "shop_web must keep working if this release fails.*once that release has succeeded"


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


@pytest.mark.parametrize("failure_action", ["", ROLL_BACK], ids=["pause", "rollback"])
def test_pruned_networks_secrets_and_configs_stay_for_the_stable_revision(failure_action: str) -> None:
    """After the release has failed, the stable revision can still get new tasks."""

    async def scenario() -> None:
        async with deployed(with_extras()) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            before = cluster.counts()
            await cluster.deploy(shop(BROKEN + failure_action))
            serving = cluster.running().keys()
            for agent in cluster.agents:
                agent.end_programs(task_states.FAILED)
            await asyncio.sleep(15)
            assert cluster.counts() == before
            assert len(cluster.running().keys() - serving) == len(serving) >= 2

    run(scenario())
