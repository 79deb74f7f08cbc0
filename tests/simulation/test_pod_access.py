"""No version of a service that a user wrote runs in a pod that the user could not enter."""

from __future__ import annotations

import asyncio

import pytest

from orch_manager.authorization.scope import check_again
from orch_manager.state.pods import owner_task
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller
from orch_rpc.errors import FailedPrecondition, PermissionDenied
from simulation.cluster import stack
from simulation.costs import lines_run
from simulation.grant_rig import DEPLOYER, LIMITED, SERVICE
from simulation.pod_rig import PodCluster, member, simulate, simulated

pytestmark = pytest.mark.slow


def spy(name: str, partner: str = "") -> ServiceSpec:
    spec = member(name, partner)
    spec.task.container.env.append("SPY=1")
    spec.update.max_failure_ratio = 0
    return spec


def privileged(name: str, partner: str = "") -> ServiceSpec:
    spec = member(name, partner)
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


async def create(cluster: PodCluster, caller: Caller, spec: ServiceSpec) -> None:
    await cluster.call(caller, "Create", control.CreateRequest(spec={"service": spec}))


async def assert_no_spy_meets_privileges(cluster: PodCluster) -> None:
    for _ in range(200):
        await asyncio.sleep(0.05)
        tasks = [(owner_task(cluster.store, task).id, task.spec.container) for task in cluster.store.all(Task)]
        spied = {pod for pod, container in tasks if "SPY=1" in container.env}
        assert not spied & {pod for pod, container in tasks if container.privileges.privileged}


@pytest.mark.parametrize("way", ["update", "wait", "pause", "rollback"])
@pytest.mark.parametrize("spied", ["app", "vpn"])
def test_earlier_versions_stay_out_of_a_pod_that_gains_privileges(spied: str, way: str) -> None:
    """An administrator replaces what a deployer wrote, and gives the other member privileges."""

    async def scenario(cluster: PodCluster) -> None:
        partners = {"vpn": "", "app": "vpn"}
        await cluster.deploy(
            DEPLOYER, stack(*((spy if key == spied else member)(key, partners[key]) for key in partners))
        )
        await cluster.converge()
        await asyncio.sleep(10)
        specs = {key: (member if key == spied else privileged)(key, partners[key]) for key in partners}
        if way == "wait":
            waiting(specs[spied])
        elif way != "update":
            specs[spied].task.container.env.append("BROKEN=1")
            specs[spied].update.failure_action = types.FailureAction.Value(f"FAILURE_ACTION_{way.upper()}")
            specs[spied].update.max_failure_ratio, cluster.behaviour.broken_env = 0, "BROKEN=1"
        await cluster.deploy(LOCAL, stack(*specs.values(), gate()))
        await assert_no_spy_meets_privileges(cluster)
        await cluster.settle(*((member if key == spied else privileged)(key, partners[key]) for key in partners))
        assert cluster.whole_pods() == 2

    simulate(scenario)


@simulated
async def test_a_privileged_sharer_gets_a_new_pod(cluster: PodCluster) -> None:
    """A deployer may have left a process in the partner's task. Deploying the file again changes nothing."""
    await cluster.settle(member("vpn"))
    before = cluster.ids("vpn")
    await cluster.settle(member("vpn"), privileged("app", "vpn"))
    assert not before & {task.partner_task_id for task in cluster.store.all(Task)}
    before = cluster.ids("vpn")
    await cluster.settle(member("vpn"), privileged("app", "vpn"))
    assert cluster.ids("vpn") == before


@simulated
async def test_an_automatic_rollback_joins_no_pod(cluster: PodCluster) -> None:
    """The pod may have gained privileges since the service left it."""
    await cluster.settle(member("vpn"), spy("app", "vpn"))
    await asyncio.sleep(10)
    outside = spy("app")
    outside.update.failure_action, outside.update.monitor_ms = types.FAILURE_ACTION_ROLLBACK, 600_000
    await cluster.deploy(DEPLOYER, stack(member("vpn"), outside))
    await asyncio.sleep(5)
    await cluster.deploy(LOCAL, stack(privileged("vpn")))
    await asyncio.sleep(5)
    for agent in cluster.agents:
        agent.end_programs(types.TASK_STATE_FAILED, service_name="shop_app")
    await assert_no_spy_meets_privileges(cluster)
    assert cluster.store.find(Service, name="shop_app")[0].update_status.state == types.UPDATE_STATE_PAUSED


@pytest.mark.parametrize("limit", ["sysctl", "socket", "policy"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_nobody_joins_a_task_that_they_cannot_enter(limit: str, is_replaced: bool) -> None:  # noqa: FBT001
    """Not even after replacing the partner's spec with a harmless one, while its tasks run on."""

    async def scenario(cluster: PodCluster) -> None:
        user, vpn = DEPLOYER if limit == "policy" else LIMITED, member("vpn")
        if limit == "sysctl":
            vpn.task.container.sysctls["net.ipv4.ip_forward"] = "1"
        elif limit == "socket":
            vpn.task.container.mounts.add(type=types.MOUNT_TYPE_BIND, source="/var/run/docker.sock", target="/sock")
        else:
            vpn.task.container.privileges.privileged = True
        await cluster.set_policy(allow=["privileged", "docker-api:read"])
        await cluster.deploy(DEPLOYER, stack(vpn))
        await cluster.converge()
        await cluster.set_policy(allow=["docker-api:read"])
        if is_replaced:
            await cluster.deploy(user, stack(waiting(member("vpn")), gate()))
        with pytest.raises(PermissionDenied, match="in a pod with"):
            await create(cluster, user, spy("app", "vpn"))

    simulate(scenario)


@simulated
async def test_a_foreign_secret_needs_all_members(cluster: PodCluster) -> None:
    """A user with a prefix could not enter a service that has it."""
    await cluster.deploy(LIMITED, stack(member("vpn"), spy("app", "vpn")))
    secret = {"annotations": {"name": "bank"}, "data": b"x"}
    await cluster.call(LOCAL, "Create", control.CreateRequest(spec={"secret": secret}))
    vpn = cluster.stored("shop_vpn")
    vpn.task.container.secret_env.add(secret_name="bank", variable="KEY")
    with pytest.raises(FailedPrecondition, match="shop_app in its pod can reach"):
        await cluster.update(LOCAL, "shop_vpn", spec={"service": vpn})


@simulated
async def test_a_service_brings_no_sharer_into_a_privileged_pod(cluster: PodCluster) -> None:
    """Its own sharers join with it, so they must be in the request."""
    await cluster.deploy(DEPLOYER, stack(member("app"), spy("log", "app")))
    with pytest.raises(FailedPrecondition, match="shop_log in its pod can reach"):
        await cluster.deploy(LOCAL, stack(privileged("vpn"), member("app", "vpn")))
    await create(cluster, LOCAL, privileged("vpn"))
    with pytest.raises(FailedPrecondition, match="shop_log in its pod can reach"):
        await cluster.update(LOCAL, "shop_app", spec={"service": member("app", "vpn")})


@simulated
async def test_a_pod_has_few_members(cluster: PodCluster) -> None:
    """The checks of a pod grow with the square of its size, or worse."""
    chain = [member(f"s{number}", f"s{number - 1}" * bool(number), replicas=0) for number in range(17)]
    star = [member(f"s{number}", "s0" * bool(number), replicas=0) for number in range(17)]
    for specs in (chain, star):
        with pytest.raises(FailedPrecondition, match="at most 16 services"):
            await cluster.deploy(LIMITED, stack(*specs))
    await cluster.deploy(LIMITED, stack(*chain[:16]))


@simulated
async def test_an_owner_takes_no_unconfined_sharer_to_another_pod(cluster: PodCluster) -> None:
    """Its sharers count, although its new partner does not have them yet."""
    log = member("log", "app")
    log.task.container.cap_add.append("NET_ADMIN")
    await cluster.deploy(LOCAL, stack(member("app"), log))
    with pytest.raises(PermissionDenied, match="in a pod with service shop_log"):
        await cluster.deploy(LIMITED, stack(member("app")))
    await create(cluster, LIMITED, spy("vpn"))
    request = control.UpdateRequest(kind=SERVICE, id="shop_app", spec={"service": member("app", "vpn")})
    calling_as(LIMITED, "Control/Update")
    with pytest.raises(PermissionDenied, match="in a pod with service shop_log"):
        check_again(cluster.store, request)  # as the interceptor does
    with pytest.raises(FailedPrecondition, match="shop_vpn in its pod can reach"):
        await cluster.call(LIMITED, "Update", request)


@simulated
async def test_repeated_targets_add_no_work_to_a_rebalance(cluster: PodCluster) -> None:
    """A request may have a thousand targets, and each may be a stack of a thousand services."""
    await cluster.settle(member("vpn"), member("app", "vpn"))
    totals = []
    for count in (1, 1000):
        with lines_run("orch_manager.state.pods") as lines:
            await cluster.call(LIMITED, "Rebalance", control.RebalanceRequest(targets=["shop"] * count, dry_run=True))
        totals.append(lines.total())
    assert totals[1] < 2 * totals[0]
