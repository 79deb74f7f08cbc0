"""The command-line options and environment variables of ``orchd``."""

from __future__ import annotations

import argparse
import os
import socket
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from orch_agent.host.systemd_scope import ContainerScope
from orch_agent.image_jobs.gc import Watermarks
from orch_agent.rootless import directories
from orch_model.access import privileges
from orch_model.generic_resources import parse_offers
from orch_proto import defaults
from orch_proto.types_pb2 import GenericResource
from orch_rpc.addresses import Address, parse_address
from orch_rpc.errors import InvalidArgument
from orch_runtime.names import SCOPE_VARIABLE

GENERIC_RESOURCES_VARIABLE = "ORCHD_GENERIC_RESOURCES"
ALLOW_VARIABLE = "ORCHD_ALLOW"
DOCKER_TLS_VARIABLE = "ORCHD_DOCKER_TLS"
DOCKER_TLS_NAMES_VARIABLE = "ORCHD_DOCKER_TLS_NAMES"
USERNS_VARIABLE = "ORCHD_USERNS"


@dataclass(frozen=True, slots=True)
class DaemonOptions:
    """The parsed command-line options."""

    state_dir: Path
    run_dir: Path
    cgroup_parent: str
    hostname: str
    metrics_address: str
    manager_metrics_address: str
    advertise_address: str
    listen_address: str
    log_level: str
    slirp_socket: Path | None = None
    allow: tuple[str, ...] = ()
    generic_resources: tuple[GenericResource, ...] = ()
    image_gc: Watermarks | None = None
    scope: ContainerScope | None = None
    docker_tls: Address | None = None
    docker_tls_names: tuple[str, ...] = ()


def _policy(rule: str) -> str:
    reason = privileges.privilege_problem(rule)
    if reason:
        raise argparse.ArgumentTypeError(reason)
    return rule


def _water_marks(text: str) -> Watermarks | None:
    try:
        return Watermarks.read(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _tls_address(text: str) -> Address:
    try:
        address = parse_address(text, "the address")
    except InvalidArgument as error:
        raise argparse.ArgumentTypeError(error.why) from error
    if os.geteuid() != 0:
        raise argparse.ArgumentTypeError("it needs root, because a rootless node has its own network")
    return address if text.endswith(f":{address.port}") else Address(address.host, defaults.DOCKER_TLS_PORT)


def _add_docker_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--docker-tls",
        type=_tls_address,
        default=os.environ.get(DOCKER_TLS_VARIABLE) or None,
        metavar="HOST[:PORT]",
        help=f"on a manager, serve the Docker API to users with a certificate (port {defaults.DOCKER_TLS_PORT}); "
        f"also set by {DOCKER_TLS_VARIABLE}",
    )
    parser.add_argument(
        "--docker-tls-name",
        dest="docker_tls_names",
        action="append",
        default=os.environ.get(DOCKER_TLS_NAMES_VARIABLE, "").split(),
        metavar="NAME",
        help="a DNS name or address that Docker clients use, besides the node's own; may be repeated; adds to the "
        f"space-separated list in {DOCKER_TLS_NAMES_VARIABLE}",
    )


def allowed_by_environment(environment: Mapping[str, str]) -> list[str]:
    """Returns the policy rules in ``ORCHD_ALLOW``, which --allow extends.

    Raises:
        SystemExit: a rule is not valid.
    """
    rules = environment.get(ALLOW_VARIABLE, "").split()
    for rule in rules:
        if reason := privileges.privilege_problem(rule):
            sys.exit(f"orchd: {ALLOW_VARIABLE}: {reason}")
    return rules


def read_options(arguments: list[str]) -> DaemonOptions:
    """Parses the command line."""
    parser = argparse.ArgumentParser(prog="orchd", description="The orch node daemon.")
    parser.add_argument(
        "--state-dir",
        type=Path,
        default=None,
        help="directory for persistent state (/var/lib/orch; ~/.local/share/orch)",
    )
    parser.add_argument(
        "--run-dir",
        type=Path,
        default=None,
        help="tmpfs directory for sockets and task records (/run/orch; $XDG_RUNTIME_DIR/orch)",
    )
    scope = ContainerScope(unit) if (unit := os.environ.get(SCOPE_VARIABLE)) else None
    parser.set_defaults(scope=scope, cgroup_parent=scope.cgroup_parent if scope else "/orch")
    parser.add_argument("--cgroup-parent", help="parent cgroup for containers")
    parser.add_argument("--hostname", default=socket.gethostname(), help="the node's name")
    parser.add_argument("--metrics-address", default=f"127.0.0.1:{defaults.NODE_METRICS_PORT}")
    parser.add_argument("--manager-metrics-address", default=f"127.0.0.1:{defaults.MANAGER_METRICS_PORT}")
    parser.add_argument(
        "--advertise-address", default="", metavar="HOST[:PORT]", help="address at which other nodes reach this one"
    )
    listen = f"0.0.0.0:{defaults.MANAGER_PORT}"
    parser.add_argument(
        "--listen-address",
        default=listen,
        metavar="HOST[:PORT]",
        help="address to listen on when this node is a manager",
    )
    parser.add_argument(
        "--allow",
        action="append",
        default=allowed_by_environment(os.environ),
        type=_policy,
        metavar="POLICY",
        help=f"allow containers a privilege: {privileges.KNOWN_PRIVILEGES}; may be repeated; adds to the "
        f"space-separated list in {ALLOW_VARIABLE}",
    )
    parser.add_argument(
        "--userns",
        action="store_true",
        help=f"give every task a user namespace by default; `userns: false` then needs {privileges.HOST_USERNS}; "
        f"also set by {USERNS_VARIABLE}=true",
    )
    parser.add_argument(
        "--generic-resource",
        dest="generic_resources",
        action="append",
        default=os.environ.get(GENERIC_RESOURCES_VARIABLE, "").split(),
        metavar="KIND=VALUE",
        help="offer a resource that tasks can reserve: a count (licence=4) or a named item (gpu=GPU-45cb); may be "
        f"repeated; adds to the space-separated list in {GENERIC_RESOURCES_VARIABLE}",
    )
    parser.add_argument(
        "--image-gc",
        type=_water_marks,
        default=Watermarks(defaults.IMAGE_GC_HIGH_PERCENT, defaults.IMAGE_GC_LOW_PERCENT),
        metavar="HIGH,LOW",
        help=(
            "remove unused images when disk usage exceeds HIGH per cent, until it falls to LOW; or 'off' "
            f"(default {defaults.IMAGE_GC_HIGH_PERCENT},{defaults.IMAGE_GC_LOW_PERCENT})"
        ),
    )
    _add_docker_options(parser)
    parser.add_argument("--log-level", default="info", choices=("debug", "info", "warning", "error"))
    # Internal: the rootless parent process passes this to the orchd inside the namespaces.
    parser.add_argument("--slirp-socket", type=Path, default=None, help=argparse.SUPPRESS)
    values = vars(parser.parse_args(arguments))
    try:
        values["generic_resources"] = parse_offers(values["generic_resources"])
    except ValueError as error:
        parser.error(str(error))
    userns = os.environ.get(USERNS_VARIABLE) or "false"
    if userns not in ("true", "false"):
        parser.error(f"{USERNS_VARIABLE} must be true or false, not {userns!r}")
    if values.pop("userns") or userns == "true":
        values["allow"] = [*values["allow"], privileges.USERNS_DEFAULT]
    as_root = os.geteuid() == 0
    values["state_dir"] = values["state_dir"] or (
        Path("/var/lib/orch") if as_root else directories.state_dir(os.environ)
    )
    values["run_dir"] = values["run_dir"] or (Path("/run/orch") if as_root else directories.run_dir(os.environ))
    return DaemonOptions(**values)
