"""``orch cluster update``: changes cluster-wide settings."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.options.nodes import add_policy_flags, apply_policy_flags, has_policy_flags, warn_about_refused_services
from orch_proto.specs_pb2 import ClusterSpec
from orch_support.units import parse_duration_ms


def _duration_ms(text: str) -> int:
    try:
        return parse_duration_ms(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _configure_update(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--name", help="name of the cluster, which notifications show")
    add_policy_flags(parser)
    parser.add_argument(
        "--strict-policy",
        action=argparse.BooleanOptionalAction,
        help="ignore all grants, so that the node policy binds administrators too",
    )
    parser.add_argument(
        "--cert-expiry",
        type=_duration_ms,
        metavar="DURATION",
        help="validity period of node certificates (default: 90d)",
    )
    parser.add_argument(
        "--dispatcher-heartbeat",
        type=_duration_ms,
        metavar="DURATION",
        help="node heartbeat interval (default: 5s); a node is down after three missed heartbeats",
    )
    parser.add_argument(
        "--task-history-limit",
        type=int,
        metavar="COUNT",
        help="number of old tasks to keep per slot (default: 5)",
    )
    parser.add_argument(
        "--data-path-port",
        type=int,
        metavar="PORT",
        help="UDP port for traffic between tasks (default: 4789)",
    )


async def _run_update(arguments: argparse.Namespace) -> int:
    settings = (
        arguments.name,
        arguments.strict_policy,
        arguments.cert_expiry,
        arguments.dispatcher_heartbeat,
        arguments.task_history_limit,
        arguments.data_path_port,
    )
    if all(value is None for value in settings) and not has_policy_flags(arguments):
        raise UsageError("cannot update the cluster", "no options were given", "see orch cluster update --help")

    def edit(spec: ClusterSpec) -> None:
        apply_policy_flags(arguments, spec.policy)
        if arguments.name is not None:
            spec.annotations.name = arguments.name
        if arguments.strict_policy is not None:
            spec.policy.strict = arguments.strict_policy
        if arguments.cert_expiry is not None:
            spec.ca.node_certificate_lifetime_ms = arguments.cert_expiry
        if arguments.dispatcher_heartbeat is not None:
            spec.dispatcher.heartbeat_period_ms = arguments.dispatcher_heartbeat
        if arguments.task_history_limit is not None:
            spec.orchestration.task_history_limit = arguments.task_history_limit
        if arguments.data_path_port is not None:
            spec.network.data_path_port = arguments.data_path_port

    async with connect(arguments) as cluster:
        await cluster.cluster.edit(edit)
        if arguments.strict_policy is not None or has_policy_flags(arguments):
            await warn_about_refused_services(cluster)
    print("Cluster updated.")
    return EXIT_OK


UPDATE: Final = CommandHandler(_configure_update, _run_update)
