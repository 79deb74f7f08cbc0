"""Builds states as 0.1.0 stored them, and converts them."""

from __future__ import annotations

import argparse
import copy
import shlex
from collections.abc import Callable
from typing import Any

from orch_manager.upgrade.findings import upgrade_findings

from orch_cli.commands import team as team_command
from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.store.changes import apply_transaction
from orch_manager.store.tables import State, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.teams.calls import set_team
from orch_manager.teams.stored_specs import stored_excesses
from orch_manager.teams.transfers import top_level_objects, with_members
from orch_manager.upgrade.conversions import convert
from orch_model.access.privileges import required_by_container
from orch_model.compatibility import is_converted
from orch_proto.control_pb2 import SetTeamRequest, UpgradeFinding
from orch_proto.objects_pb2 import Cluster, Node, Service, Stack, Task
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME

PRIVILEGED: dict[str, Any] = {"privileges": {"privileged": True}}


def mounts(*sources: str) -> dict[str, Any]:
    """Returns the settings of a container with these directories and volumes."""
    return {
        "mounts": [
            {"type": MOUNT_TYPE_BIND if source[0] == "/" else MOUNT_TYPE_VOLUME, "source": source, "target": "/m"}
            for source in sources
        ]
    }


def socket(role: str, prefix: str) -> dict[str, Any]:
    return {**mounts("/var/run/docker.sock"), "docker_api": role, "docker_api_prefix": prefix}


class OldState(State):
    """A cluster with the nodes n1 and n2, and a deployer "u-PREFIX" for each prefix. Names are also IDs."""

    def __init__(self, *prefixes: str, **spec: Any) -> None:
        super().__init__()
        users: Any = [{"name": f"u-{prefix}", "role": "deploy", "team": prefix} for prefix in prefixes]
        self.put(Cluster(id="cluster", schema_version=1, users=users, spec=spec))
        for name in ("n1", "n2"):
            self.put(Node(id=name, description={"hostname": name, "engine": {"version": "0.1.0"}}))
        #: The size of each transaction.
        self.sizes: list[int] = []

    @property
    def teams(self) -> Any:
        return cluster_of(self).teams

    def add(self, kind: Any, name: str, stack: str = "", **fields: Any) -> Any:
        item = kind(id=name, stack_id=stack, **fields)
        item.spec.annotations.name = name
        if stack and not self.get(Stack, stack):
            self.put(Stack(id=stack, annotations={"name": stack}))
        self.put(item)
        return item

    def service(self, name: str, *, network: str = "", endpoint: Any = None, **container: Any) -> Service:
        """Adds a service with a running task. What comes before the last "_" of its name is its stack."""
        task = {"container": {"image": "web:1", **container}, "networks": [{"target": network}] if network else []}
        service: Service = self.add(Service, name, name.rpartition("_")[0], spec={"task": task, "endpoint": endpoint})
        service.spec.task.grants[:] = required_by_container(service.spec.task.container)
        running = task_states.new_task(service, 1, task_id=f"{name}.1", now_ms=1)
        running.node_id, running.status.state = "n1", task_states.RUNNING
        self.put(running)
        return service

    def write(self, function: Callable[[Transaction], object]) -> None:
        """Applies a transaction from its log record, as a follower does."""
        transaction = Transaction(PendingState(self), 1)
        function(transaction)
        self.sizes.append(transaction.changes.ByteSize())
        assert isinstance(apply_transaction(self, transaction.changes, len(self.sizes)), list)

    def convert(self) -> set[str]:
        """Converts the state, checks that all of it fits, and returns `given`."""
        while not is_converted(cluster_of(self)):
            self.write(convert)
        for item in top_level_objects(self):
            for member in with_members(self, item):
                assert {each.team for each in (member, *self.find(Task, service_id=member.id))} == {item.team}
                assert not item.team or isinstance(member, Stack) or not stored_excesses(self, member)
        return self.given()

    def given(self) -> set[str]:
        """Returns the names of the teams' stacks, and of their objects outside stacks."""
        return {name_of(item) for item in top_level_objects(self) if item.team}

    def findings(self) -> dict[str, UpgradeFinding]:
        return {each.key: each for each in upgrade_findings(self)}

    def follow_advice(self, name: str, *more: str) -> None:
        """Runs the `orch team set` that is to return an object."""
        parser = argparse.ArgumentParser()
        team_command._configure_set(parser)
        arguments = parser.parse_args([*shlex.split(self.findings()[f"owner/{name}"].command)[3:], *more])
        previous = self.teams[arguments.name]
        team = copy.deepcopy(previous)
        team_command._edit_lists(team, arguments)
        team_command._edit_limits(team, arguments)
        request = SetTeamRequest(
            team=team, previous=previous, adopt=arguments.adopt, kept=arguments.kept, force=arguments.force
        )
        self.write(lambda transaction: set_team(request, transaction))
