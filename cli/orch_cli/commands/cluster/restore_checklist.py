"""Finds what an administrator still has to do after ``orch cluster restore``.

Each step is checked against the restored cluster, so the list has only what applies. A step ends with its command.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence

import orch
from orch_cli.commands.cluster.restored_data import absent_volumes
from orch_cli.output.units import format_time
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_global, is_standalone, is_stopped
from orch_model.status.upgrade_problems import migration_problems
from orch_model.volumes.drivers import stores_data_on_node
from orch_proto import defaults
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node, Service
from orch_proto.types_pb2 import MOUNT_TYPE_BIND


async def remaining_steps(
    client: orch.Client, node_id: str, failures: Mapping[str, str], *, has_lost_hosts: bool
) -> list[str]:
    """Returns the steps that remain, in the order in which to take them.

    Args:
        client: the restored cluster.
        node_id: the node on which the restored manager runs.
        failures: why volumes could not be restored, by name.
        has_lost_hosts: whether the restore has removed nodes, whose tasks now run on hosts without their files.
    """
    info = await client.cluster.info()
    cluster = info.cluster
    nodes = await client.nodes.list()
    services = await client.services.list()
    steps = []
    if cluster.spec.autolock:
        steps.append("Save the unlock key, which this manager needs after a restart: orch cluster unlock-key")
    steps += _node_steps([node for node in nodes if node.status.restored and node.id != node_id])
    if has_lost_hosts:
        node_ids = {node.id for node in nodes}
        tasks = await client.tasks.list(brief=True)
        older = (task for task in tasks if task.meta.created_at_unix_ms < cluster.recovery_mode_since_unix_ms)
        surviving = {task.service_id for task in older if task.node_id in node_ids}
        for service in services:
            if service.id not in surviving:
                steps += _service_steps(service, nodes)
        lost = {task.service_name for task in tasks if is_standalone(task) and task.node_id not in node_ids}
        for name in sorted(lost):
            steps.append(f"Container {name} was lost with its node. Before you run it again: orch rm --force {name}")
        if any(service.spec.endpoint.routes for service in services):
            steps.append("Point DNS away from the lost hosts, for the host names in: orch route ls")
        steps.append(
            "Contexts that name a lost host no longer work. To connect your laptop to this host, run this on the "
            "laptop: orch context create NAME --endpoint ssh://USER@HOST && orch context use NAME"
        )
    for volume in (await absent_volumes(client, node_id)).values():
        steps.append(_volume_step(volume, failures))
    for stack in sorted({each.spec.annotations.labels[NAMESPACE_LABEL] for each in services if is_stopped(each)}):
        steps.append(f"Stack {stack} had stopped services at the backup. To start them: orch stack start {stack}")
    for problem in migration_problems(info):
        steps.append(f"The {problem.name} {problem.summary}: {problem.cause}. {problem.advice} Run: {problem.command}")
    if await client.cluster.users():
        steps.append("Users who were removed after the backup are valid again. Check them: orch user ls")
        if has_lost_hosts:
            steps.append("Give each user and CI pipeline a context with this host's address: orch user renew NAME")
    if is_in_recovery_mode(cluster):
        steps.append(
            "Unless this is a rehearsal, keep the old managers switched off. They would run your services a second "
            "time. If one has started, run this on it, which keeps its volumes: orch cluster leave --force"
        )
        paused = "Backups and scheduled jobs are paused."
        steps.append(f"{paused} If the old cluster is gone for good (not in a rehearsal): orch backup resume --force")
    return steps


def _node_steps(nodes: Sequence[Node]) -> Iterator[str]:
    """Yields the steps for the nodes that have not connected to the restored manager."""
    if not nodes:
        return
    names = sorted(node.description.hostname for node in nodes)
    minutes = defaults.RESTORED_NODE_GRACE_MS // 60_000
    yield (
        f"Not connected yet: {', '.join(names)}. A node keeps its tasks if it rejoins within {minutes} minutes. "
        "Without leaving first, run on it the command from: orch cluster token worker"
    )
    yield f"Remove those that are gone, so that their volumes can be restored: orch node rm --force {' '.join(names)}"


def _volume_step(volume: LocalVolume, failures: Mapping[str, str]) -> str:
    name = volume.name
    if name in failures:
        return f"Volume {name} was not restored: {failures[name]}"
    if volume.standby_node:
        return f"Volume {name} has a standby on {volume.standby_node}. To continue from it: orch volume failover {name}"
    if volume.last_backup_unix_ms:
        moment = format_time(volume.last_backup_unix_ms)
        return f"Volume {name} was last backed up at {moment}. To use that backup: orch volume restore {name}"
    waiting = f"Volume {name} has no backup, so its tasks wait for orch volume import {name} FILE."
    return f"{waiting} To start them without the data: orch volume rm {name}"


def _service_steps(service: Service, nodes: Sequence[Node]) -> Iterator[str]:
    """Yields the steps for a service whose tasks have to start on other hosts."""
    name, task = service.spec.annotations.name, service.spec.task
    violated = [first_violated(constraints_of(task), node) for node in nodes]
    if all(violated):
        command = f"orch service update --detach --constraint-rm {shlex.quote(violated[0])} {name}"
        yield f"No node meets the constraints of service {name}. Add or label such a node, or run: {command}"
    for mount in task.container.mounts:
        if mount.type == MOUNT_TYPE_BIND and not mount.source.endswith(".sock"):
            bind = f"Service {name} mounts {mount.source}, which no backup contains."
            yield f"{bind} Put its files on the host, then: orch service update --force {name}"
        elif stores_data_on_node(mount) and (is_global(service) or task.placement.ignore_volume_location):
            yield f"Service {name} does not wait for its volume {mount.source}, which starts empty."
