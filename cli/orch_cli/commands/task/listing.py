"""``orch ps`` (``orch task ls``): lists the tasks of the whole cluster."""

import argparse
import json
from contextlib import suppress
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.tasks import add_task_list_options, print_tasks, read_task_filters
from orch_cli.workloads import suggesting_command
from orch_docker.container_filters import CONTAINER_FILTERS, container_matches, created_between
from orch_docker.containers import DescribedContainer
from orch_docker.documents import Document
from orch_docker.filters import Filters, filter_keys
from orch_model.reconcile_errors import reconcile_error_filter
from orch_model.templates.placeholders import NodeFacts, slot_name, task_name
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterInfoResponse, Filter
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TaskState
from orch_support.clock import now_unix_ms


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("services", metavar="SERVICE", nargs="*", help="list only the tasks of these services")
    parser.add_argument("-a", "--all", action="store_true", help="also list tasks that have stopped or been replaced")
    add_task_list_options(parser, CONTAINER_FILTERS | filter_keys("stack"))


async def _run_ls(arguments: argparse.Namespace) -> int:
    for_manager, filters = read_task_filters(arguments)
    async with connect(arguments) as cluster:
        for reference in arguments.services:
            async with suggesting_command(cluster, "ps", reference):
                for_manager.append(Filter(key="service", values=[(await cluster.services.get(reference)).id]))
        earlier: list[Task] = []
        if arguments.all or filters.values("status") or any(item.key == "desired-state" for item in for_manager):
            tasks = await cluster.tasks.list(*for_manager, brief=not filters)
        else:
            tasks = await cluster.tasks.list(*for_manager, brief=not filters, desired_state="running")
            # The row of a restarting task shows the error of the task that it replaces, so fetch the earlier tasks too.
            waiting = (task for task in tasks if task.status.state < TaskState.TASK_STATE_RUNNING)
            if restarting := sorted({task.service_id for task in waiting if task.restart_count}):
                earlier = await cluster.tasks.list(brief=True, service=restarting[: defaults.FILTER_VALUES])
        with_errors = [] if filters else await cluster.services.list(*for_manager, reconcile_error_filter())
        if filters:
            tasks = await _select_containers(cluster, filters, tasks)
        nodes = await cluster.nodes.by_id(task.node_id for task in tasks)
        # Without a leader, no node can report that its tasks are fenced, so the warning below has to say so.
        info = await cluster.cluster.info() if arguments.stale else ClusterInfoResponse()
    print_tasks(tasks, nodes, arguments, earlier=earlier, services=with_errors)
    if info.no_leader_for_ms and info.leased_volumes:
        warn(
            f"the tasks that mount {', '.join(info.leased_volumes)} stop answering "
            "when their failover lease expires, because only a leader renews it"
        )
    return EXIT_OK


async def _select_containers(cluster: orch.Client, filters: Filters, tasks: list[Task]) -> list[Task]:
    """Returns the tasks that match the ``--filter`` options, with the semantics of ``docker ps``.

    A label filter matches the labels of a task's service as well as those of its container.
    """
    tasks = [task for task in tasks if filters.matches_name(slot_name(task), task_name(task), f"/{task_name(task)}")]
    tasks = await created_between(filters, tasks, cluster.tasks.get)
    networks = {network.id: network for network in await cluster.networks.list()}
    nodes = await cluster.nodes.by_id(task.node_id for task in tasks)
    needs_images = any(map(filters.values, ("label", "expose", "health", "volume")))
    images: dict[str, Document] = {}
    selected = []
    for task in tasks:
        image_id = task.status.image_id
        if needs_images and image_id and image_id not in images:
            images[image_id] = await _image_config(cluster, task)
        node = NodeFacts.of(nodes[task.node_id]) if task.node_id in nodes else NodeFacts(task.node_id, "")
        container = DescribedContainer(task, node, networks, image_id, images.get(image_id, Document(None)))
        summary = container.summary(now_unix_ms()) | {"Labels": {**task.service_labels, **container.labels}}
        if container_matches(filters, container, summary):
            selected.append(task)
    return selected


async def _image_config(cluster: orch.Client, task: Task) -> Document:
    """Returns the configuration of a task's image, or an empty document if it cannot be fetched.

    Filters need it because an image can add labels, ports, volumes and a health check to the container.
    """
    with suppress(orch.OrchError):  # The image was removed, or the node is down.
        found = await cluster.images.inspect(task.status.image_id, node=task.node_id)
        return Document(json.loads(found[0].config_json)).child("config")
    return Document(None)


LS: Final = CommandHandler(_configure_ls, _run_ls)
