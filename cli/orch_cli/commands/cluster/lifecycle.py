"""``orch cluster join|info|leave``: joins, describes and leaves a cluster.

``orch node set-address`` is here too, because it changes the addresses that ``init`` and ``join`` have chosen.
"""

import argparse
import sys
from collections.abc import Iterable, Mapping
from typing import Any, Final

import orch
from orch_cli.connection import connect, print_notice
from orch_cli.errors import EXIT_OK, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.hosts.firewall import ask_for_openings, open_agreed
from orch_cli.options.datastore import add_client_certificate
from orch_cli.options.nodes import add_addresses, add_availability, addresses, parse_availability
from orch_cli.output.datastore import endpoint_lines, members_summary
from orch_cli.output.inspection import chosen_template
from orch_cli.output.network_problems import warn_of_problems
from orch_cli.output.objects import print_json
from orch_cli.questions import add_yes_option
from orch_docker.info import info_document, manager_fields
from orch_docker.nodes import engine_version
from orch_model.ingress.proxies import proxy_names, proxy_protocol_sources
from orch_model.network.firewall_openings import NODES
from orch_proto.control_pb2 import ClusterInfoResponse, RaftMemberStatus
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, IngressConfig


def _configure_join(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("manager", metavar="HOST[:PORT]", help="address of any manager")
    parser.add_argument("--token", required=True, help="join token, which determines the role; - reads it from stdin")
    add_availability(parser)
    add_addresses(parser)
    add_client_certificate(parser)
    add_yes_option(parser, "opening ports in this host's firewall")


async def _run_join(arguments: argparse.Namespace) -> int:
    token = sys.stdin.readline().strip() if arguments.token == "-" else arguments.token  # noqa: S105 -- not a secret
    async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
        agreed = await ask_for_openings(daemon, yes=arguments.yes)
        if NODES in agreed:
            # A new manager's join needs the leader to connect to it. This opens nothing until the host knows the nodes.
            await open_agreed(daemon, [NODES])
        response = await daemon.join(
            arguments.manager,
            token,
            availability=parse_availability(arguments.availability),
            datastore_cert_file=arguments.datastore_cert_file,
            datastore_key_file=arguments.datastore_key_file,
            **addresses(arguments),
        )
        await open_agreed(daemon, agreed)
        role = "manager" if response.role == NODE_ROLE_MANAGER else "worker"
        print(f"This node ({response.node_id}) joined the cluster as a {role}.")
        print_notes(response.notes)
        sys.stdout.flush()
        warn_of_problems(await daemon.wait_for_network_check())
    return EXIT_OK


def print_notes(notes: Iterable[str]) -> None:
    """Prints what the daemon has to say about the host of a new node, and about its address."""
    for text in notes:
        print(f"\n{text}")


async def _run_set_address(arguments: argparse.Namespace) -> int:
    if not any(addresses(arguments).values()):
        raise UsageError("cannot change the node's address", "none was given", "add --advertise-addr ADDRESS")
    async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
        new = await daemon.set_address(**addresses(arguments))
    print(f"This node now advertises {new.advertise_address}, and its data-path address is {new.data_path_address}.")
    return EXIT_OK


def _configure_leave(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-f",
        "--force",
        action="store_true",
        help="leave even if this node is a manager; the last manager to leave destroys the cluster",
    )


async def _run_leave(arguments: argparse.Namespace) -> int:
    async with orch.connect_daemon(arguments.host) as daemon:
        notes = await daemon.leave(force=arguments.force)
    for text in notes:
        note(text)
    print("Node left the cluster.")
    return EXIT_OK


def _configure_info(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-f", "--format", default="text", help="text, json or a Go template, such as {{.Swarm.NodeID}}")


async def _run_info(arguments: argparse.Namespace) -> int:
    if template := chosen_template(arguments.format):
        print(template.render(await _docker_info(arguments)))
        return EXIT_OK
    info = await _cluster_info(arguments)
    if arguments.format == "json":
        print_json(info)
        return EXIT_OK
    print("\n".join(f"{label + ':':<14} {value}" for label, value in _info_lines(info)))
    if len(info.members) > 1:
        print()
        for member in sorted(info.members, key=lambda each: (each.hostname, each.node_id)):
            print(f"  {member.hostname or member.node_id:<20} {member.address:<22} {_member_status(member)}")
    if info.HasField("datastore"):
        print("", *(f"  {line}" for line in endpoint_lines(info.datastore)), sep="\n")
    warn(*info.warnings)
    return EXIT_OK


def _info_lines(info: ClusterInfoResponse) -> list[tuple[str, str]]:
    lines = [("Version", info.version), ("This manager", info.node_id), ("Leader", _leader(info))]
    if info.HasField("datastore"):
        lines += [
            ("Datastore", f"etcd, prefix {info.datastore.prefix}"),
            ("etcd members", members_summary(info.datastore)),
        ]
    else:
        lines.append(("Datastore", info.datastore_type))
    if not info.cluster.id:
        return [("Cluster", "unknown: this manager has not read the state yet"), *lines]
    if info.datastore_type != "etcd":
        lines.append(("Raft", f"term {info.raft_term}, index {info.raft_index}"))
    return [
        ("Cluster", info.cluster.id),
        *lines,
        ("Managers", _managers(info)),
        ("Locked", "yes" if info.cluster.spec.autolock else "no"),
        ("Nodes", _counts(info.nodes_by_state)),
        ("Stacks", str(info.stacks)),
        ("Services", str(info.services)),
        ("Tasks", _counts(info.tasks_by_state)),
        *_ingress_lines(info.cluster.spec.ingress, info.cluster.acme_eab_id),
    ]


def _ingress_lines(config: IngressConfig, eab_id: str) -> list[tuple[str, str]]:
    """Returns a (label, value) pair for each of the cluster's ingress settings that is not the default."""
    lines = (
        ("ACME server", config.acme_directory),
        ("ACME CA", "set with --acme-ca-file" if config.acme_ca_pem else ""),
        ("ACME email", config.acme_email),
        ("ACME key ID", eab_id),
        ("Proxies", f"{', '.join(proxy_names(config))} (trusted)" if proxy_names(config) else ""),
        ("PROXY from", ", ".join(proxy_protocol_sources(config))),
        ("Ingress nodes", ", ".join(config.constraints)),
        ("Access log", "access.log in the state directory of each ingress node" if config.access_log else ""),
    )
    return [(label, value) for label, value in lines if value]


async def _cluster_info(arguments: argparse.Namespace) -> ClusterInfoResponse:
    async with connect(arguments) as cluster:
        return await cluster.cluster.info()


async def _docker_info(arguments: argparse.Namespace) -> dict[str, Any]:
    """Returns the document that ``docker info`` would show, for use in a ``--format`` template.

    This also works on a node that runs no manager. For a remote host, whose daemon cannot be asked, the document
    contains only the server's version and the fields about the cluster.
    """
    try:
        async with orch.connect_daemon(arguments.host) as daemon:
            node = await daemon.info(with_host=True)
    except orch.InvalidArgument:  # The host is remote, so only its manager can be asked.
        status = await _cluster_info(arguments)
        swarm = {"NodeID": status.node_id, **manager_fields(status)}
        return {"ServerVersion": engine_version(status.version), "Swarm": swarm}
    document = info_document(node)
    if node.manager_socket:
        try:
            document["Swarm"] |= manager_fields(await _cluster_info(arguments))
        except orch.OrchError as error:
            document["Swarm"] |= {"ControlAvailable": True, "Error": str(error)}
    return document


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
    missing = info.managers_needed - (len(voters) - unreachable)
    if voters and missing > 0:
        # With etcd, the managers form no quorum of their own.
        quorum = "" if info.datastore_type == "etcd" else "no quorum: "
        return f"{text}, {quorum}{missing} more must return"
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


JOIN: Final = CommandHandler(_configure_join, _run_join)
SET_ADDRESS: Final = CommandHandler(add_addresses, _run_set_address)
INFO: Final = CommandHandler(_configure_info, _run_info)
LEAVE: Final = CommandHandler(_configure_leave, _run_leave)
