"""Creates, extends and removes playgrounds (`up`, `add` and `down`)."""

import asyncio
import sys
from dataclasses import replace
from itertools import chain
from typing import Final

from orch import Internal, OrchError
from orch_playground import cleanup, cluster, daemon, disk, etcd, host_process, network, power, record, tools
from orch_playground.layout import NodeLayout, check_room
from orch_playground.processes import in_network_namespace, kill_until_gone
from orch_playground.record import PlaygroundRecord

_KILL_TIMEOUT_S: Final = 20.0


def up(playground: PlaygroundRecord, *, make_cluster: bool, make_disks: bool, on_etcd: bool) -> None:
    """Creates a playground and waits until it is ready. Removes it again if any step fails.

    Args:
        playground: The playground to create.
        make_cluster: Whether to form a cluster after starting the daemons.
        make_disks: Whether each node gets its own file system, if the host supports that.
        on_etcd: Whether the cluster keeps its state in the playground's etcd.

    Raises:
        OrchError: A name or address is in use, a tool is missing, or a daemon failed to start.
    """
    layout = playground.layout
    if layout.has_etcd:
        tools.find("etcd")
    playground.create()
    try:
        network.check_free(layout)
    except OrchError:
        # The conflicting resource existed before this call, so do not call `down`, which would remove it.
        layout.record.unlink()
        layout.state_root.rmdir()
        raise
    try:
        network.create_switch(layout)
        if layout.has_etcd:
            etcd.create_certificates(layout)
        for node in layout.hosts:
            network.create_node(layout, node)
            if make_disks:
                make_disks = _try_create_disk(node)
            daemon.start(playground, node)
        host_process.follow_routes(layout)
        asyncio.run(cluster.wait_for_etcd(playground))
        if make_cluster:
            asyncio.run(cluster.bootstrap(playground, on_etcd=on_etcd))
        else:
            asyncio.run(cluster.wait_for_daemons(playground, layout.nodes))
        if playground.show_metrics:
            layout.scrape_file.write_text(scrape_configuration(playground), encoding="utf-8")
    except BaseException as error:
        print(f"playground: failed to start, cleaning up: {type(error).__name__}", file=sys.stderr)
        for line in chain.from_iterable(daemon.log_tails(node) for node in layout.hosts):
            print(f"  {line}", file=sys.stderr)
        down(layout.name)
        raise


def add(name: str, *, join: bool) -> NodeLayout:
    """Adds a node to a running playground, starts it, and returns its layout.

    With `join`, the node also joins the cluster as a worker, and the call waits until it is ready.

    Raises:
        OrchError: The subnet is full, no manager responds, or the node failed to start or to join.
    """
    playground = record.load(name)
    manager = asyncio.run(cluster.find_responsive_manager(playground)) if join else None
    if join and manager is None:
        raise cluster.no_manager_error(name, "; without a cluster, use --no-cluster")
    with record.lock(playground.layout):
        layout = record.load(name).layout  # another command may have added a node meanwhile
        check_room(layout.subnet, layout.node_count + 1)
        layout = replace(layout, node_count=layout.node_count + 1)
        playground = replace(playground, layout=layout)
        playground.save()
        node = layout.nodes[-1]
        if layout.nodes[0].disk_image.exists():
            _try_create_disk(node)
    try:
        power.start(playground, node)
        if manager:
            asyncio.run(cluster.add_worker(playground, node, manager[0]))
        else:
            asyncio.run(cluster.wait_for_daemons(playground, [node]))
    except OrchError:
        print(*daemon.log_tails(node), sep="\n", file=sys.stderr)
        raise
    host_process.follow_routes(layout)
    if playground.show_metrics:
        layout.scrape_file.write_text(scrape_configuration(playground), encoding="utf-8")
    return node


def _try_create_disk(node: NodeLayout) -> bool:
    try:
        disk.create(node)
    except OrchError as error:
        print(
            f"playground: using plain directories from {node.hostname} on, so kill keeps unsynced data: {error}",
            file=sys.stderr,
        )
        return False
    return True


def scrape_configuration(playground: PlaygroundRecord) -> str:
    """Returns the Prometheus configuration for a playground."""
    layout = playground.layout
    nodes = ", ".join(f'"{node.metrics_address}"' for node in layout.nodes)
    managers = ", ".join(f'"{node.manager_metrics_address}"' for node in layout.nodes if playground.is_manager(node))
    return f"""\
global:
  scrape_interval: 5s
scrape_configs:
  - job_name: orch-node
    static_configs:
      - targets: [{nodes}]
  - job_name: orch-manager
    static_configs:
      - targets: [{managers}]
"""


def down(name: str) -> bool:
    """Forcibly removes a playground, whatever state it is in.

    Returns:
        Whether there was anything to remove.

    Raises:
        OrchError: Something could not be removed.
    """
    layout = record.load_or_guess(name).layout
    handles = (layout.switch_path, *(node.namespace_path for node in layout.hosts))
    existed = (
        layout.record.exists()
        or layout.run_root.exists()
        or bool(cleanup.cgroup_directories(layout.cgroup_root))
        or any(handle.exists() for handle in handles)
    )
    host_process.stop_all(layout)
    for node in layout.hosts:
        disk.thaw(node)
    power.kill_processes(layout.hosts)
    kill_until_gone(lambda: in_network_namespace(layout.switch_path), _KILL_TIMEOUT_S)
    with disk.removing_pool_devices(layout.hosts):
        for node in layout.hosts:
            disk.drop_unsynced_data(node)  # avoids flushing data that is about to be deleted
        stuck = [str(path) for path in cleanup.remove_cgroups(layout.cgroup_root)]
        network.remove(layout)
        stuck += cleanup.remove_directories(layout.run_root, layout.state_root)
    if stuck:
        raise Internal(
            f"cannot remove all of playground {name}",
            f"still in use: {', '.join(stuck[:10])}",
            f"stop whatever is using it, then retry: orch playground down{record.name_option(name)}",
        )
    return existed
