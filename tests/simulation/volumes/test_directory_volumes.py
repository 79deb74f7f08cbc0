"""A plan names the node on which the client fills the volume of a writable directory."""

import asyncio

from google.protobuf import text_format

from orch_model.labels import DIRECTORY_LABEL
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import GLOBAL, LARGE, NOWHERE, VOLUME, Cluster, deployed
from support.simulation.virtual_time import run

NOT_FIRST = 'task {placement {constraints: "node.id!=node0"}}'
NOT_SECOND = 'task {placement {constraints: "node.id!=node1"}}'
LAST = 'task {placement {constraints: "node.id==node2"}}'


def with_directory(name: str, replicas: int, fields: str = "") -> ServiceSpec:
    spec = text_format.Merge(fields, service(name, replicas))
    mount = spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="shop_dir.files", target="/files")
    mount.volume.labels[DIRECTORY_LABEL] = "./files"
    return spec


async def chosen(cluster: Cluster, *services: ServiceSpec) -> list[str]:
    """Returns the node of each new volume in the plan of a stack, or the reason why it has none."""
    plan = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=stack(*services)))
    return [each.node or each.explanation for each in plan.directory_volumes]


def test_the_node_suits_all_services() -> None:
    """That includes the services without tasks. A global service decides only if no other mounts the volume."""

    async def scenario() -> None:
        async with deployed() as cluster:
            for web, db in ((2, 1), (1, 0), (0, 0)):
                services = with_directory("web", web, NOT_FIRST), with_directory("db", db, NOT_SECOND)
                assert await chosen(cluster, *services) == ["node2"]
                assert await chosen(cluster, with_directory("agent", 0, GLOBAL), *services) == ["node2"]
            assert await chosen(cluster, with_directory("agent", 0, GLOBAL + LAST)) == ["node2"]

    run(scenario())


def test_the_volume_joins_the_other_volumes_of_its_service() -> None:
    """The task that is replaced does not stand in the way. A volume that has data is not placed again."""

    async def scenario() -> None:
        async with deployed(stack(text_format.Merge(VOLUME + LARGE + LAST, service("db", 1)))) as cluster:
            for replicas in (0, 1):
                assert await chosen(cluster, with_directory("db", replicas, VOLUME + LARGE)) == ["node2"]
            await cluster.apply(stack(with_directory("db", 1)))
            await asyncio.sleep(15)
            assert not await chosen(cluster, with_directory("db", 1))

    run(scenario())


def test_no_node_is_chosen_if_a_service_cannot_run() -> None:
    """The volume is filled only once, so it must not end up on the wrong node."""

    async def scenario() -> None:
        async with deployed() as cluster:
            for services in (
                [with_directory("web", 1), with_directory("db", 1, NOWHERE)],
                [with_directory("db", 0, NOWHERE)],
                [with_directory("db", 0, GLOBAL + NOWHERE)],
            ):
                (reason,) = await chosen(cluster, *services)
                assert reason.startswith("service shop_db cannot run: ")

    run(scenario())
