"""A pod is no way into another owner's service, or to more than a team's permissions."""

import asyncio

import pytest

from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.rollouts import update_state
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.callers import LOCAL
from orch_rpc.errors import FailedPrecondition, PermissionDenied
from support.simulation.cluster import stack
from support.simulation.costs import lines_run
from support.simulation.pod_harness import PodCluster, member, simulate, simulated
from support.simulation.team_harness import SERVICE, TEAM_MEMBER


def privileged(name: str, target: str = "") -> ServiceSpec:
    spec = member(name, target)
    spec.task.container.privileges.privileged = True
    return spec


def waiting(spec: ServiceSpec) -> ServiceSpec:
    """Keeps the earlier tasks of a service running."""
    spec.depends_on.add(service="shop_gate", required=True, condition=types.DEPENDENCY_CONDITION_HEALTHY)
    return spec


def gate() -> ServiceSpec:
    spec = member("gate")
    spec.task.placement.constraints.append("node.hostname==none")
    return spec


@simulated
async def test_an_automatic_rollback_joins_no_pod(cluster: PodCluster) -> None:
    """The pod may have changed since the service left it, and nobody admits that rollback."""
    await cluster.settle(member("vpn"), member("app", "vpn"))
    await asyncio.sleep(10)
    outside = member("app")
    outside.update.max_failure_ratio = 0
    outside.update.failure_action, outside.update.monitor_ms = types.FAILURE_ACTION_ROLLBACK, 600_000
    await cluster.deploy(LOCAL, stack(member("vpn"), outside))
    await asyncio.sleep(10)
    for agent in cluster.agents:
        agent.end_programs(types.TASK_STATE_FAILED, service_name="shop_app")
    await asyncio.sleep(10)
    assert not any(task.target_task_id for task in cluster.live("app"))
    assert update_state(cluster.store.find(Service, name="shop_app")[0]) == types.UPDATE_STATE_PAUSED


def without_stack(name: str, target: str = "") -> ServiceSpec:
    spec = member("any", replicas=1)
    spec.annotations.CopyFrom(types.Annotations(name=name))
    spec.task.ClearField("networks")
    if target:
        spec.task.container.namespaces.network = f"service:{target}"
    return spec


@simulated
async def test_a_pod_has_one_owner(cluster: PodCluster) -> None:
    """Neither side can join the other, even outside stacks, and a new team cannot split a pod."""
    await cluster.set_team()
    for name, target in (("vpn", ""), ("blog-app", "vpn"), ("shop-vpn", "")):
        await cluster.create(LOCAL, service=without_stack(name, target))
    for caller in (TEAM_MEMBER, LOCAL):
        with pytest.raises(PermissionDenied, match="uses service vpn"):
            await cluster.create(caller, service=without_stack("shop-spy", "vpn"))
    with pytest.raises(FailedPrecondition, match="another owner"):
        await cluster.create(LOCAL, service=without_stack("app", "shop-vpn"))
    with pytest.raises(FailedPrecondition, match="a pod with vpn"):
        await cluster.set_team("blog")


@simulated
async def test_a_team_cannot_replace_the_missing_target_of_others(cluster: PodCluster) -> None:
    """An administrator's sidecar would join whichever service has that name."""
    for name, target in (("shop-vpn", ""), ("app", "shop-vpn")):
        await cluster.create(LOCAL, service=without_stack(name, target))
    await cluster.call(LOCAL, "Remove", control.RemoveRequest(kind=SERVICE, reference="shop-vpn"))
    await asyncio.sleep(5)
    await cluster.set_team()
    with pytest.raises(FailedPrecondition, match="another owner"):
        await cluster.create(TEAM_MEMBER, service=without_stack("shop-vpn"))


@simulated
async def test_no_member_exceeds_the_permissions(cluster: PodCluster) -> None:
    """An administrator cannot put privileges beside what a team member wrote. A pod stays within its stack."""
    await cluster.set_team()
    await cluster.deploy(TEAM_MEMBER, stack(member("vpn"), member("app", "vpn")))
    for spec in (privileged("vpn"), privileged("log", "vpn")):
        with pytest.raises(PermissionDenied, match="uses privileged"):
            await cluster.deploy(LOCAL, stack(spec))
    stranger = member("spy", "vpn")
    stranger.annotations.labels[NAMESPACE_LABEL] = "shop-2"
    with pytest.raises(FailedPrecondition, match="not a service of the same stack"):
        await cluster.create(TEAM_MEMBER, service=stranger)


@pytest.mark.parametrize("what", ["the sysctl", "privileged"])
def test_a_team_gets_no_task_beyond_its_permissions_to_join(what: str) -> None:
    """Not even after the target's spec has been replaced with a harmless one, while its tasks run on."""

    async def scenario(cluster: PodCluster) -> None:
        vpn = member("vpn")
        if what == "privileged":
            vpn.task.container.privileges.privileged = True
        else:
            vpn.task.container.sysctls["net.ipv4.ip_forward"] = "1"
        await cluster.settle(vpn)
        await cluster.deploy(LOCAL, stack(waiting(member("vpn")), gate()))
        with pytest.raises(FailedPrecondition, match=f"shop_vpn uses {what}"):
            await cluster.set_team()

    simulate(scenario)


@simulated
async def test_a_pod_has_few_members(cluster: PodCluster) -> None:
    """The checks of a pod grow with the square of its size, or worse."""
    await cluster.set_team()
    chain = [member(f"s{number}", f"s{number - 1}" * bool(number), replicas=0) for number in range(17)]
    star = [member(f"s{number}", "s0" * bool(number), replicas=0) for number in range(17)]
    for specs in (chain, star):
        with pytest.raises(FailedPrecondition, match="at most 16 services"):
            await cluster.deploy(TEAM_MEMBER, stack(*specs))
    await cluster.deploy(TEAM_MEMBER, stack(*chain[:16]))


@simulated
async def test_repeated_targets_add_no_work_to_a_rebalance(cluster: PodCluster) -> None:
    """A request may have a thousand targets, and each may be a stack of a thousand services."""
    await cluster.settle(member("vpn"), member("app", "vpn"))
    await cluster.set_team()
    totals = []
    for count in (1, 1000):
        with lines_run("orch_manager.state.pods") as lines:
            await cluster.call(
                TEAM_MEMBER, "Rebalance", control.RebalanceRequest(targets=["shop"] * count, dry_run=True)
            )
        totals.append(lines.total())
    assert totals[1] < 2 * totals[0]
