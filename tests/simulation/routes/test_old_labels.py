"""Managers refuse old labels, which an `orch` command of the previous release and the Python client pass on."""

import pytest

from orch_proto.control_pb2 import CreateRequest, Spec
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND
from orch_rpc.errors import InvalidArgument
from support.simulation.route_harness import World, simulated, web

OLD_TEAM = {"orch.docker_api_prefix": "shop"}
SOCKET = {"type": MOUNT_TYPE_BIND, "source": "/var/run/docker.sock", "target": "/socket"}
ADDITIONS = [
    (ServiceSpec(annotations={"labels": OLD_TEAM}), "orch.docker_api_team"),
    (ServiceSpec(task={"container": {"labels": OLD_TEAM}}), "orch.docker_api_team"),
    (ServiceSpec(task={"container": {"labels": OLD_TEAM, "mounts": [SOCKET]}}), "orch.docker_api_team"),
    (ServiceSpec(annotations={"labels": {"orch.routes": "a.test,passwords=ann:hunter2"}}), "basic_auth"),
    (ServiceSpec(annotations={"labels": {"orch.autoscale": "max=3,calm_period=1m"}}), "scale_down_delay"),
]


@simulated
async def test_no_call_stores_an_old_label(world: World) -> None:
    """A deploy, an update, a new service and a new container are refused with the new name, and without a password."""
    await world.deploy(web=web("a.test"))
    stored = world.spec()
    for addition, new_name in ADDITIONS:
        deploy, updated = world.request(web=web("a.test")), world.spec()
        service = ServiceSpec(annotations={"name": "new"}, task={"container": {"image": "web:1"}})
        container = ServiceSpec(task={"standalone": {}}, mode={"replicated": {"replicas": 1}})
        container.MergeFrom(service)
        for spec in (deploy.spec.services[0], updated, service, container):
            spec.MergeFrom(addition)
        creations = (world.call("Create", CreateRequest(spec=Spec(service=spec))) for spec in (service, container))
        for call in (world.call("ApplyStack", deploy), world.update(updated), *creations):
            with pytest.raises(InvalidArgument, match=f"write {new_name}") as raised:
                await call
            assert "hunter" not in str(raised.value)
    assert [each.spec for each in world.cluster.store.all(Service)] == [stored]
