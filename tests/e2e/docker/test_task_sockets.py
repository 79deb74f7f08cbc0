"""Tasks that mount Docker's socket."""

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.callers import UserRole, act_as
from orch_rpc.errors import NotFound, rpc_errors
from support.cluster.commands import records
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, installed_client

pytestmark = pytest.mark.slow

STACK = """
x-base: &base
  image: test:1
  stop_grace_period: 0s
  volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro", CLIENT]
services:
  reader: {<<: *base, user: "1000", userns: true, read_only: true, tmpfs: /var/run}
  limited: {<<: *base, x-orch: {docker_api: deploy, docker_api_team: robot}}
  admin: {<<: *base, labels: {orch.docker_api: admin}}
"""


@pytest.fixture(scope="module")
def deployed(playground: Playground) -> Iterator[Playground]:
    client = installed_client("docker-29").parent
    binds = {client: "/client"} | {path: str(path) for path in Path("/").glob("lib*")}
    stack = STACK.replace("CLIENT", ", ".join(f"{source}:{target}:ro" for source, target in binds.items()))
    with playground.team("robot"):
        playground.deploy("api", stack, "--grant")
        yield playground
        playground.orch("stack", "rm", "api")


def docker_in(playground: Playground, service: str, *words: str) -> str:
    result = playground.orch("exec", f"api_{service}", "/client/docker", *words, ok=False)
    return result.stdout + result.stderr


def test_socket_is_read_only_by_default(deployed: Playground) -> None:
    """An ordinary user in a user namespace can read, and the audit log names the task that tries to write."""
    assert "api_default" in docker_in(deployed, "reader", "network", "ls")
    assert "needs the role deploy" in docker_in(deployed, "reader", "config", "rm", "api-config")
    assert "task:api_reader.1." in str(records(deployed, "object=/configs/api-config"))


def test_a_team_limits_the_socket(deployed: Playground, api: ApiClient) -> None:
    """The task changes only the objects of the team that it names. Local callers are audited with their user ID."""
    assert "does not belong to team" in docker_in(deployed, "limited", "config", "create", "other", "/etc/hosts")
    docker_in(deployed, "limited", "config", "create", "robot-hosts", "/etc/hosts")
    assert api.request("DELETE", "/configs/robot-hosts").status == 204
    removal = str(records(deployed, "method=Control/Remove")[-1])
    assert "local:root" in removal
    assert "uid=0" in removal
    assert "Read-only" in deployed.orch("exec", "api_limited", "touch", "/dev/orch/file", ok=False).stderr


def test_team_member_gains_no_rights(deployed: Playground) -> None:
    """A team member can neither change nor enter a task whose socket has the admin role."""
    user, current = act_as("dora", UserRole.DEPLOY, "robot"), deployed.services()["api_admin"]
    update, enter = control.UpdateRequest(kind=OBJECT_KIND_SERVICE, id=current.id), control.ExecRequest()
    update.spec.service.CopyFrom(current.spec)
    enter.start.target = "api_admin"
    with grpc.insecure_channel(f"unix:{deployed.node.manager_socket}") as channel:
        with pytest.raises(NotFound, match="does not belong to team"), rpc_errors():
            ControlStub(channel).Update(update, metadata=user)
        with pytest.raises(NotFound, match="does not belong to team"), rpc_errors():
            list(ControlStub(channel).Exec(iter([enter]), metadata=user))


@pytest.mark.long
def test_socket_survives_a_restart_of_the_daemon(deployed: Playground) -> None:
    """The same container reaches the new daemon's gateway."""
    before = deployed.running("api_reader")[0].id
    deployed.kill("orchd")
    deployed.restart_daemon()
    wait_for(lambda: "api_default" in docker_in(deployed, "reader", "network", "ls"), "the socket")
    assert deployed.running("api_reader")[0].id == before
