"""``orch cluster init|info|leave``."""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping
from typing import Final

from orch_cli.commands.cluster.info import cluster_info, docker_info
from orch_cli.connection import calling, daemon, wait_for_daemon
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import chosen_template
from orch_cli.output.objects import to_json
from orch_cli.queries import CALL_TIMEOUT_S, note
from orch_proto.control_pb2 import ClusterInfoResponse, RaftMemberStatus
from orch_proto.daemon_pb2 import InitClusterRequest, LeaveClusterRequest, MembershipState, NodeInfoRequest
from orch_proto.specs_pb2 import ClusterSpec, NetworkDefaults, NodeAvailability, NodeRole, OrchestrationConfig


def _configure_init(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--advertise-addr", default="", metavar="ADDRESS", help="address at which other nodes reach this node"
    )
    parser.add_argument("--listen-addr", default="", metavar="ADDRESS", help="address on which the manager listens")
    parser.add_argument(
        "--data-path-addr", default="", metavar="ADDRESS", help="address or interface for traffic between tasks"
    )
    parser.add_argument(
        "--data-path-port",
        type=int,
        default=0,
        metavar="PORT",
        help="UDP port for traffic between tasks (default: 4789)",
    )
    parser.add_argument(
        "--availability", choices=("active", "pause", "drain"), default="active", help="whether the node accepts tasks"
    )
    parser.add_argument(
        "--default-addr-pool",
        action="append",
        default=[],
        metavar="NETWORK",
        help="address pool from which subnets are allocated",
    )
    parser.add_argument(
        "--default-addr-pool-mask-length",
        type=int,
        default=0,
        metavar="BITS",
        help="prefix length of the allocated subnets",
    )
    parser.add_argument(
        "--task-history-limit", type=int, default=None, metavar="COUNT", help="number of old tasks to keep per slot"
    )


async def _run_init(arguments: argparse.Namespace) -> int:

    pools = [pool for text in arguments.default_addr_pool for pool in text.split(",")]
    network = NetworkDefaults(
        address_pools=pools,
        subnet_prefix_length=arguments.default_addr_pool_mask_length,
        data_path_port=arguments.data_path_port,
    )
    spec = ClusterSpec(
        network=network if network.ByteSize() else None,
        orchestration=OrchestrationConfig(task_history_limit=arguments.task_history_limit)
        if arguments.task_history_limit is not None
        else None,
    )
    request = InitClusterRequest(
        advertise_address=arguments.advertise_addr,
        listen_address=arguments.listen_addr,
        data_path_address=arguments.data_path_addr,
        availability=NodeAvailability.Value(f"NODE_AVAILABILITY_{arguments.availability.upper()}"),
        spec=spec,
    )
    await wait_for_daemon(arguments.host)
    async with daemon(arguments.host) as stub:
        with calling("create a cluster"):
            response = await stub.InitCluster(request, timeout=CALL_TIMEOUT_S + 20)
    print(f"Cluster {response.cluster_id} created; this node ({response.node_id}) is its manager.")
    if response.worker_join_command:
        print(f"\nTo add a worker, run this command on it:\n\n    {response.worker_join_command}\n")
    return EXIT_OK


def _configure_leave(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="leave even if this node is a manager; the last manager to leave destroys the cluster",
    )


async def _run_leave(arguments: argparse.Namespace) -> int:

    async with daemon(arguments.host) as stub:
        with calling("leave the cluster"):
            response = await stub.LeaveCluster(LeaveClusterRequest(force=arguments.force), timeout=120)
    for text in response.notes:
        note(text)
    print("Node left the cluster.")
    return EXIT_OK


def _configure_info(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-f", "--format", default="text", help="text, json or a Go template, such as {{.Swarm.NodeID}}")


async def _run_info(arguments: argparse.Namespace) -> int:

    if template := chosen_template(arguments.format):
        print(template.render(await docker_info(arguments.host)))
        return EXIT_OK
    info = await cluster_info(arguments.host)
    if arguments.format == "json":
        print(json.dumps(to_json(info), indent=4, ensure_ascii=False))
        return EXIT_OK
    lines = [
        ("Cluster", info.cluster.id),
        ("Version", info.version),
        ("This manager", info.node_id),
        ("Leader", _leader(info)),
        ("Raft", f"term {info.raft_term}, index {info.raft_index}"),
        ("Managers", _managers(info)),
        ("Locked", "yes" if info.cluster.spec.autolock else "no"),
        ("Nodes", _counts(info.nodes_by_state)),
        ("Stacks", str(info.stacks)),
        ("Services", str(info.services)),
        ("Tasks", _counts(info.tasks_by_state)),
    ]
    print("\n".join(f"{label + ':':<14} {value}" for label, value in lines))
    if len(info.members) > 1:
        print()
        for member in sorted(info.members, key=lambda each: (each.hostname, each.node_id)):
            print(f"  {member.hostname or member.node_id:<20} {member.address:<22} {_member_status(member)}")
    for text in info.warnings:
        note(f"warning: {text}")
    return EXIT_OK


def _leader(info: ClusterInfoResponse) -> str:
    for member in info.members:
        if member.leader:
            return f"{member.hostname} ({member.node_id})" if member.hostname else member.node_id
    return f"none for {info.no_leader_for_ms / 1000:.0f} s"


def _managers(info: ClusterInfoResponse) -> str:
    """Describes the managers and their fault tolerance, such as ``3, 1 may be lost``."""
    voters = [member for member in info.members if not member.learner]
    learners = len(info.members) - len(voters)
    text = str(max(len(voters), 1))
    if learners:
        text += f" and {learners} catching up"
    unreachable = sum(1 for member in voters if not member.reachable)
    if unreachable:
        text += f" ({unreachable} cannot be reached)"
    if voters and (missing := unreachable - (len(voters) - 1) // 2) > 0:
        return f"{text}, no quorum: {missing} more must return"
    if info.no_leader_for_ms:
        return f"{text}, no leader elected"
    if unreachable:
        return f"{text}, {info.tolerates or 'no'} more may be lost"
    return f"{text}, {info.tolerates or 'none'} may be lost"


def _member_status(member: RaftMemberStatus) -> str:
    if member.leader:
        return "Leader" if member.reachable else "Leader, unreachable"
    reach = "Reachable" if member.reachable else "Unreachable"
    return f"{reach}, catching up" if member.learner else reach


def _counts(counts: Mapping[str, int]) -> str:
    """Formats counts by state, such as ``2 ready, 1 down``."""
    return ", ".join(f"{count} {state}" for state, count in sorted(counts.items()) if count) or "none"


async def print_node_info(host: str, *, as_json: bool) -> int:
    """Prints the state of the local node (``orch node info``)."""
    async with daemon(host) as stub:
        with calling("query this node's daemon"):
            info = await stub.NodeInfo(NodeInfoRequest(), timeout=CALL_TIMEOUT_S)
    if as_json:
        print(json.dumps(to_json(info), indent=4, ensure_ascii=False))
        return EXIT_OK
    lines = [
        ("State", MembershipState.Name(info.state).removeprefix("MEMBERSHIP_STATE_").lower()),
        ("Node", info.node_id),
        ("Cluster", info.cluster_id),
        ("Role", NodeRole.Name(info.role).removeprefix("NODE_ROLE_").lower()),
        ("Host", info.hostname),
        ("Version", info.version),
        ("Manager", "running" if info.manager_running else "not running"),
        ("Session", "connected" if info.session_connected else "not connected"),
        ("Error", info.error),
    ]
    print("\n".join(f"{label + ':':<10} {value}" for label, value in lines if value))
    return EXIT_OK


INIT: Final = CommandHandler(_configure_init, _run_init)
INFO: Final = CommandHandler(_configure_info, _run_info)
LEAVE: Final = CommandHandler(_configure_leave, _run_leave)
