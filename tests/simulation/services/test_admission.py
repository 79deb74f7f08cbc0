"""Admission on a whole manager: stacks and single objects get the same defaults and the same refusals."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ApplyStackRequest, CreateRequest, RemoveRequest, UpdateRequest
from orch_proto.objects_pb2 import Node, Secret, Service, Stack
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

Write = Callable[[SimulatedCluster, str, dict[str, Any]], Awaitable[Any]]


def simulate(scenario: Callable[[SimulatedCluster], Awaitable[None]]) -> None:
    async def main() -> None:
        cluster = SimulatedCluster(1, nodes=1)
        await cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(cluster)
        finally:
            await cluster.finish()

    run(main())


async def deploy(cluster: SimulatedCluster, kind: str, spec: dict[str, Any]) -> Any:
    entries: dict[str, Any] = {f"{kind}s": [spec]}
    return await cluster.manager.control.ApplyStack(ApplyStackRequest(spec=StackSpec(name="shop", **entries)), None)


async def create(cluster: SimulatedCluster, kind: str, spec: dict[str, Any]) -> Any:
    return await cluster.manager.control.Create(CreateRequest(spec={kind: spec}), None)


def web(**fields: Any) -> dict[str, Any]:
    return {"annotations": {"name": "web"}, "task": {"container": {"image": "web:1", "args": ["serve"]}}, **fields}


each_write = pytest.mark.parametrize("write", [deploy, create])


@each_write
@pytest.mark.parametrize(("fields", "replicas"), [({}, 1), ({"mode": {"replicated": {"replicas": 0}}}, 0)])
def test_a_plain_spec_gets_dockers_defaults(write: Write, fields: dict[str, Any], replicas: int) -> None:
    """It has one replica, runs its command and may use setuid programs. Zero replicas stay zero."""

    async def scenario(cluster: SimulatedCluster) -> None:
        await write(cluster, "service", web(**fields))
        (stored,) = cluster.store.all(Service)
        container = stored.spec.task.container
        assert stored.spec.mode.replicated.replicas == replicas
        assert (container.args_set, container.entrypoint_set) == (True, False)
        assert container.privileges.allow_new_privileges

    simulate(scenario)


@each_write
@pytest.mark.parametrize(
    ("kind", "spec", "refusal"),
    [
        ("service", web(depends_on=[{"service": "db"}]), "depends on db"),
        ("service", web(endpoint={"ports": [{"published_port": 7378, "target_port": 1}]}), "7378/tcp is reserved"),
        ("secret", {"annotations": {"name": "key"}}, "no content"),
    ],
)
def test_refusals_agree(write: Write, kind: str, spec: dict[str, Any], refusal: str) -> None:
    """This includes the ports of a manager that listens elsewhere."""

    async def scenario(cluster: SimulatedCluster) -> None:
        def move_manager(transaction: Any) -> None:
            node = transaction.edit(Node, "node0")
            node.manager.address = "10.0.0.1:7377"
            transaction.update(node)

        await cluster.store.update(move_manager, reason="test")
        with pytest.raises(OrchError, match=refusal):
            await write(cluster, kind, spec)

    simulate(scenario)


@each_write
def test_a_useless_preference_is_accepted_with_a_warning(write: Write) -> None:
    """Swarm's clients rely on that."""

    async def scenario(cluster: SimulatedCluster) -> None:
        spec = web()
        spec["task"]["placement"] = {"preferences": [{"spread_descriptor": "zone"}]}
        assert "preference 'zone' has no effect" in str((await write(cluster, "service", spec)).warnings)

    simulate(scenario)


@each_write
def test_inherited_volume_options_are_validated(write: Write) -> None:
    """A mount that only names a volume cannot bring in options that the mount itself could not have."""

    async def scenario(cluster: SimulatedCluster) -> None:
        options = {"type": "tmpfs", "device": "/etc", "o": "bind"}
        await create(cluster, "volume", {"annotations": {"name": "v"}, "driver_options": options})
        spec = web()
        spec["task"]["container"]["mounts"] = [{"type": types.MOUNT_TYPE_VOLUME, "source": "v", "target": "/v"}]
        with pytest.raises(InvalidArgument, match="needs a bind mount"):
            await write(cluster, "service", spec)

    simulate(scenario)


def test_scaling_is_admitted_like_an_update() -> None:
    """The tenth replica's host name would be too long, whichever call asks for it."""

    async def scenario(cluster: SimulatedCluster) -> None:
        spec = service("web", 1)
        spec.task.container.hostname = "h" * 62 + "{{.Task.Slot}}"
        await cluster.apply(stack(spec))
        with pytest.raises(InvalidArgument, match="too long"):
            await cluster.scale("shop_web", 10)

    simulate(scenario)


def test_a_service_cannot_outgrow_the_nodes_load_balancers() -> None:
    """Nodes would refuse its endpoints, and keep sending traffic to the tasks that they knew before."""

    async def scenario(cluster: SimulatedCluster) -> None:
        too_many = defaults.MAX_NETWORKED_TASKS + 1
        with pytest.raises(InvalidArgument, match=f"at most {defaults.MAX_NETWORKED_TASKS}"):
            await cluster.apply(stack(service("web", too_many)))
        await cluster.apply(stack(service("web", 1)))
        with pytest.raises(InvalidArgument, match=f"at most {defaults.MAX_NETWORKED_TASKS}"):
            await cluster.scale("shop_web", too_many)

    simulate(scenario)


def test_a_rollback_is_admitted_like_an_update() -> None:
    """It cannot return to a port that another service has taken since."""

    async def scenario(cluster: SimulatedCluster) -> None:
        def publishing(name: str) -> ServiceSpec:
            spec = service(name, 0)
            spec.endpoint.ports.add(published_port=8080, target_port=80)
            return spec

        for services in ([publishing("a")], [service("a", 0)], [service("a", 0), publishing("b")]):
            await cluster.apply(stack(*services))
            await asyncio.sleep(5)
        request = UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id="shop_a", rollback=True)
        with pytest.raises(FailedPrecondition, match="published by service shop_b"):
            await cluster.manager.control.Update(request, None)

    simulate(scenario)


def test_a_removed_stack_keeps_the_secret_that_another_one_uses() -> None:
    """The other stack's next task could not start without it. The secret goes with the last service that uses it."""

    async def as_team_member(cluster: SimulatedCluster, owner: StackSpec) -> None:
        dave = Caller(CallerKind.USER, "dave", user_role=UserRole.DEPLOY, team="shop")
        calling_as(dave, "Control/ApplyStack")
        with pytest.raises(FailedPrecondition, match="but a service outside your stacks still uses"):
            await cluster.manager.control.ApplyStack(ApplyStackRequest(spec=owner), None)
        calling_as(dave, "Control/Remove")
        with pytest.raises(FailedPrecondition, match=r"it is used by a service outside your stacks\b"):
            await cluster.manager.control.Remove(
                RemoveRequest(kind=types.OBJECT_KIND_SECRET, reference="shop_key"), None
            )

    async def scenario(cluster: SimulatedCluster) -> None:
        owner, user = stack(service("web", 1)), stack(service("app", 1, stack="blog"), name="blog")
        owner.secrets.add(data=b"x").annotations.name = "shop_key"
        user.external_secrets.append("shop_key")
        user.services[0].task.container.secrets.add(secret_name="shop_key")
        await cluster.set_team()
        await cluster.apply(owner)
        await cluster.apply(user)
        await cluster.remove("shop")
        await asyncio.sleep(30)
        assert len(cluster.store.all(Secret)) == 1
        with pytest.raises(FailedPrecondition, match="service blog_app still uses"):
            await cluster.apply(owner)
        await asyncio.create_task(as_team_member(cluster, owner))
        await cluster.remove("blog")
        await asyncio.sleep(30)
        assert (cluster.store.all(Secret), cluster.store.all(Stack)) == ([], [])

    simulate(scenario)
