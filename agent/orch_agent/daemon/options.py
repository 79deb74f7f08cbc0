"""The command-line options and environment variables of ``orchd``."""

import argparse
import os
import re
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from orch_agent.daemon.manager_files import ManagerFiles
from orch_agent.gateway.web_ui_socket import WebUiOptions
from orch_agent.host.accounts import Account
from orch_agent.host.cdi import DEFAULT_DIRECTORIES
from orch_agent.host.systemd_scope import ContainerScope
from orch_agent.image_jobs.gc import Watermarks
from orch_agent.logs.log_retention import Retention
from orch_agent.rootless import directories
from orch_agent.volumes.btrfs.pool import PoolOptions
from orch_model.access import privileges
from orch_model.cluster_settings import LOCAL_CLIENTS_VARIABLE
from orch_model.generic_resources import parse_offers
from orch_model.resource_pressure import IGNORED_DISK_VARIABLE, POOL_HEADROOM_VARIABLE
from orch_network.protocol import ForwardingMode
from orch_proto import defaults
from orch_proto.types_pb2 import GenericResource
from orch_rpc.addresses import Address, parse_address
from orch_rpc.errors import InvalidArgument
from orch_runtime.names import SCOPE_VARIABLE
from orch_support.units import format_duration_ms, format_size_bytes, parse_duration_ms, parse_size_bytes

GENERIC_RESOURCES_VARIABLE = "ORCHD_GENERIC_RESOURCES"
BTRFS_DIR_VARIABLE = "ORCHD_BTRFS_DIR"
CDI_DIRS_VARIABLE = "ORCHD_CDI_DIRS"
DENY_VARIABLE = "ORCHD_DENY"
DOCKER_TLS_VARIABLE = "ORCHD_DOCKER_TLS"
DOCKER_TLS_NAMES_VARIABLE = "ORCHD_DOCKER_TLS_NAMES"
FIREWALL_VARIABLE = "ORCHD_FIREWALL"
FORWARDING_VARIABLE = "ORCHD_FORWARDING"
KEEP_LOGS_VARIABLE = "ORCHD_KEEP_LOGS"
KEEP_LOGS_SIZE_VARIABLE = "ORCHD_KEEP_LOGS_SIZE"
USERNS_VARIABLE = "ORCHD_USERNS"


@dataclass(frozen=True, slots=True)
class DaemonOptions:
    """The configuration of `orchd`, parsed from its command line and environment variables."""

    state_dir: Path
    run_dir: Path
    cgroup_parent: str
    hostname: str
    metrics_address: str
    manager_metrics_address: str
    advertise_address: str
    listen_address: str
    log_level: str
    #: The API socket of slirp4netns. Only a rootless node has one.
    slirp_socket: Path | None = None
    #: The privileges that this node refuses to all containers. See `orch_model.access.privileges`.
    deny: tuple[str, ...] = ()
    #: Whether tasks get a user namespace by default.
    userns: bool = False
    generic_resources: tuple[GenericResource, ...] = ()
    cdi_dirs: tuple[str, ...] = ()
    image_gc: Watermarks | None = None
    log_retention: Retention = field(default_factory=Retention)
    #: A path on a file system that is excluded from disk pressure checks, or "" for none.
    ignored_disk: str = ""
    pool: PoolOptions = field(default_factory=PoolOptions)
    scope: ContainerScope | None = None
    docker_tls: Address | None = None
    docker_tls_names: tuple[str, ...] = ()
    #: Whether orch may change the host's firewall. False with ``--firewall=off``.
    firewall: bool = True
    forwarding: ForwardingMode = ForwardingMode.AUTO
    local_clients: tuple[str, ...] = ()
    web_ui: WebUiOptions = field(default_factory=WebUiOptions)
    #: The accounts of the manager and the gateway, which orchd chooses when it starts.
    manager_account: Account = field(default_factory=Account)
    gateway_account: Account = field(default_factory=Account)

    @property
    def is_rootless(self) -> bool:
        """Whether the daemon runs rootless, inside the namespaces of an unprivileged user."""
        return self.slirp_socket is not None

    @property
    def runtime_root(self) -> Path:
        """The run directory of the container runtime: the keeper and the supervisor."""
        return self.run_dir / "runtime"

    @property
    def network_root(self) -> Path:
        """The directory of the network process."""
        return self.run_dir / "network"

    @property
    def namespaces_dir(self) -> Path:
        """The directory in which the network process mounts network namespaces."""
        return self.network_root / "netns"

    @property
    def ingress_dir(self) -> Path:
        """The directory of HAProxy's files."""
        return self.run_dir / "ingress"

    @property
    def manager_socket(self) -> Path:
        """The socket through which local clients reach the manager."""
        return self.run_dir / "manager.sock"

    @property
    def manager_files(self) -> ManagerFiles:
        """The files that orchd shares with the manager."""
        return ManagerFiles(self.state_dir, self.run_dir, self.manager_account)


def _privilege(rule: str) -> str:
    reason = privileges.privilege_problem(rule)
    if reason:
        raise argparse.ArgumentTypeError(reason)
    return privileges.normalize(rule)


def _watermarks(text: str) -> Watermarks | None:
    try:
        return Watermarks.read(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _is_firewall_enabled(text: str) -> bool:
    if text not in ("auto", "off"):
        raise argparse.ArgumentTypeError(f"{text!r} is not valid; use auto or off")
    return text == "auto"


def _forwarding_mode(text: str) -> ForwardingMode:
    try:
        return ForwardingMode(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not valid; use one of {', '.join(ForwardingMode)}") from error


def _subnets(text: str) -> tuple[str, ...]:
    error = argparse.ArgumentTypeError(f"{text!r} is not valid; list addresses or subnets, as in 192.0.2.7,fd00::/64")
    if "%" in text:  # HAProxy does not support IPv6 zones
        raise error
    try:
        return tuple(str(ip_network(each, strict=False)) for each in text.replace(",", " ").split())
    except ValueError as cause:
        raise error from cause


def _listen_address(text: str, default_port: int = defaults.DOCKER_TLS_PORT) -> Address:
    try:
        address = parse_address(text, "the address")
    except InvalidArgument as error:
        raise argparse.ArgumentTypeError(error.why) from error
    if os.geteuid() != 0:
        raise argparse.ArgumentTypeError("it needs root, because a rootless node has its own network")
    return address if text.endswith(f":{address.port}") else Address(address.host, default_port)


def _add_docker_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--docker-tls",
        type=_listen_address,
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


def _positive(parse: Callable[[str], int], text: str) -> int:
    try:
        value = parse(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    if not value:
        raise argparse.ArgumentTypeError("it must be more than 0")
    return value


def _add_retention_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keep-logs",
        type=partial(_positive, parse_duration_ms),
        default=os.environ.get(KEEP_LOGS_VARIABLE) or defaults.LOG_KEEP_MS,
        metavar="DURATION",
        help=f"how long to keep the output of tasks (default {format_duration_ms(defaults.LOG_KEEP_MS)}); "
        f"also set by {KEEP_LOGS_VARIABLE}",
    )
    parser.add_argument(
        "--keep-logs-size",
        type=partial(_positive, parse_size_bytes),
        default=os.environ.get(KEEP_LOGS_SIZE_VARIABLE) or 0,
        metavar="SIZE",
        help=f"maximum disk space for the output of tasks (default: {defaults.LOG_BUDGET_PERCENT} per cent of the "
        f"disk, at most {format_size_bytes(defaults.LOG_BUDGET_BYTES)}); also set by {KEEP_LOGS_SIZE_VARIABLE}",
    )


def _web_ui_url(text: str) -> str:
    """Validates the value of --ui-url, and normalises it to the form that browsers send in the Origin header."""
    if text and not re.fullmatch(r"https://([a-z0-9.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?/?", text.lower()):
        raise argparse.ArgumentTypeError("write https://HOST or https://HOST:PORT, without a path")
    return text.lower().removesuffix("/").removesuffix(":443")


def _add_web_ui_options(parser: argparse.ArgumentParser) -> None:
    def add(flag: str, metavar: str, text: str, parse: Any, default: str = "") -> None:
        variable = "ORCHD_" + flag.removeprefix("--").replace("-", "_").upper()
        value = os.environ.get(variable) or default
        parser.add_argument(flag, type=parse, default=value, metavar=metavar, help=f"{text}; also set by {variable}")

    def address(text: str) -> Address | None:
        return None if text == "off" else _listen_address(text, defaults.WEB_UI_PORT)

    text = (
        f"address of a manager's web UI (default 127.0.0.1:{defaults.WEB_UI_PORT}), or 'off'; "
        "any address but loopback uses TLS"
    )
    add("--ui", "HOST[:PORT]", text, address, "127.0.0.1" if os.geteuid() == 0 else "off")
    add("--ui-url", "URL", "the address that browsers use, such as that of a proxy", _web_ui_url)
    add("--ui-cert", "FILE", "the web UI's TLS certificate (default: one from the cluster's CA)", str)
    add("--ui-key", "FILE", "the key of --ui-cert, if it is in a file of its own", str)


def _web_ui_options(parser: argparse.ArgumentParser, values: dict[str, Any]) -> WebUiOptions:
    certificate = values.pop("ui_cert")
    key = values.pop("ui_key")
    if key and not certificate:
        parser.error("--ui-key needs --ui-cert")
    address = values.pop("ui")
    url = values.pop("ui_url")
    files = tuple(str(Path(each).absolute()) for each in (certificate, key) if each)
    # A rootless node has no web UI: orchd is root inside its namespaces, but no browser can reach it there.
    return WebUiOptions(None if values["slirp_socket"] else address, url, files)


def denied_by_environment(environment: Mapping[str, str]) -> list[str]:
    """Returns the container privileges that the ``ORCHD_DENY`` variable refuses. The --deny option adds to them.

    Raises:
        SystemExit: a rule is not valid.
    """
    rules = environment.get(DENY_VARIABLE, "").split()
    for rule in rules:
        if reason := privileges.privilege_problem(rule):
            sys.exit(f"orchd: {DENY_VARIABLE}: {reason}")
    return list(map(privileges.normalize, rules))


def option_parser() -> argparse.ArgumentParser:
    """Returns the command-line parser of `orchd`. Many of its defaults come from environment variables."""
    parser = argparse.ArgumentParser(prog="orchd", description="The daemon that runs on every node of an orch cluster.")
    parser.add_argument(
        "--state-dir",
        metavar="DIR",
        type=Path,
        default=None,
        help="directory for persistent state (default: /var/lib/orch, or ~/.local/share/orch if rootless)",
    )
    parser.add_argument(
        "--run-dir",
        metavar="DIR",
        type=Path,
        default=None,
        help="tmpfs directory for sockets and task records (default: /run/orch, or $XDG_RUNTIME_DIR/orch if rootless)",
    )
    parser.add_argument(
        "--btrfs-dir",
        type=lambda text: Path(text).absolute(),
        default=os.environ.get(BTRFS_DIR_VARIABLE) or None,
        metavar="DIR",
        help="a directory on btrfs for volumes with snapshots or a standby (default: a loopback image in the state "
        "directory); "
        f"also set by {BTRFS_DIR_VARIABLE}",
    )
    unit = os.environ.get(SCOPE_VARIABLE)
    scope = ContainerScope(unit) if unit else None
    parser.set_defaults(scope=scope, cgroup_parent=scope.cgroup_parent if scope else "/orch")
    parser.add_argument("--cgroup-parent", metavar="CGROUP", help="parent cgroup for containers")
    parser.add_argument("--hostname", default=socket.gethostname(), help="name of the node (default: the host name)")
    parser.add_argument(
        "--metrics-addr",
        dest="metrics_address",
        default=f"127.0.0.1:{defaults.NODE_METRICS_PORT}",
        metavar="HOST:PORT",
        help="address of the node's Prometheus metrics (default %(default)s); an empty value disables them",
    )
    parser.add_argument(
        "--manager-metrics-addr",
        dest="manager_metrics_address",
        default=f"127.0.0.1:{defaults.MANAGER_METRICS_PORT}",
        metavar="HOST:PORT",
        help="address of the manager's Prometheus metrics (default %(default)s); an empty value disables them",
    )
    parser.add_argument(
        "--advertise-addr",
        dest="advertise_address",
        default="",
        metavar="HOST[:PORT]",
        help="address at which other nodes reach this node",
    )
    listen = f"0.0.0.0:{defaults.MANAGER_PORT}"
    parser.add_argument(
        "--listen-addr",
        dest="listen_address",
        default=listen,
        metavar="HOST[:PORT]",
        help="address to listen on when this node is a manager (default %(default)s)",
    )
    parser.add_argument(
        "--deny",
        action="append",
        default=denied_by_environment(os.environ),
        type=_privilege,
        metavar="PRIVILEGE",
        help=f"refuse a privilege to all containers: {privileges.KNOWN_PRIVILEGES}; may be repeated; adds to the "
        f"space-separated list in {DENY_VARIABLE}",
    )
    parser.add_argument(
        "--userns",
        action="store_true",
        help=f"give every task a user namespace by default; `userns: false` then needs the privilege "
        f"{privileges.HOST_USERNS}; also set by {USERNS_VARIABLE}=true",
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
        "--cdi-dirs",
        type=lambda text: tuple(filter(None, text.split(":"))),
        default=os.environ.get(CDI_DIRS_VARIABLE, ":".join(DEFAULT_DIRECTORIES)),
        metavar="DIR:DIR",
        help=f"directories with the CDI specifications of GPUs and other devices (default %(default)s); "
        f"also set by {CDI_DIRS_VARIABLE}",
    )
    parser.add_argument(
        "--image-gc",
        type=_watermarks,
        default=Watermarks(defaults.IMAGE_GC_HIGH_PERCENT, defaults.IMAGE_GC_LOW_PERCENT),
        metavar="HIGH,LOW",
        help=(
            "remove unused images when disk usage exceeds HIGH per cent, until it falls to LOW; or 'off' "
            f"(default {defaults.IMAGE_GC_HIGH_PERCENT},{defaults.IMAGE_GC_LOW_PERCENT})"
        ),
    )
    parser.add_argument(
        "--firewall",
        type=_is_firewall_enabled,
        default=os.environ.get(FIREWALL_VARIABLE) or "auto",
        metavar="MODE",
        help="'auto' (default) lets orch's internal and outgoing traffic through the host's firewall, such as Docker's "
        f"or ufw's; 'off' leaves that firewall untouched; also set by {FIREWALL_VARIABLE}",
    )
    parser.add_argument(
        "--forwarding",
        type=_forwarding_mode,
        default=os.environ.get(FORWARDING_VARIABLE) or ForwardingMode.AUTO,
        metavar="MODE",
        help="which packets the host forwards: 'own' for only orch's, or 'all' if the host is also a router; "
        "if orch has turned forwarding on, 'auto' (default) allows orch's and those of programs that use NAT, such as "
        f"Docker, and otherwise all; also set by {FORWARDING_VARIABLE}",
    )
    parser.add_argument(
        "--local-clients",
        type=_subnets,
        default=os.environ.get(LOCAL_CLIENTS_VARIABLE, ""),
        metavar="CIDR,CIDR",
        help=f"additional client subnets that may reach routes under .localhost and .internal; "
        f"also set by {LOCAL_CLIENTS_VARIABLE}",
    )
    _add_retention_options(parser)
    _add_docker_options(parser)
    _add_web_ui_options(parser)
    parser.add_argument(
        "--log-level",
        default="info",
        choices=("debug", "info", "warning", "error"),
        help="lowest level that the daemon logs (default %(default)s)",
    )
    # Internal: the rootless parent process passes this to the orchd inside the namespaces.
    parser.add_argument("--slirp-socket", type=Path, default=None, help=argparse.SUPPRESS)
    return parser


def read_options(arguments: list[str]) -> DaemonOptions:
    """Parses the command line and environment variables of `orchd`, and exits if they are not valid."""
    parser = option_parser()
    values = vars(parser.parse_args(arguments))
    try:
        values["generic_resources"] = parse_offers(values["generic_resources"])
    except ValueError as error:
        parser.error(str(error))
    userns = os.environ.get(USERNS_VARIABLE) or "false"
    if userns not in ("true", "false"):
        parser.error(f"{USERNS_VARIABLE} must be true or false, not {userns!r}")
    values["userns"] |= userns == "true"
    values["ignored_disk"] = os.environ.get(IGNORED_DISK_VARIABLE, "")
    headroom_bytes = int(os.environ.get(POOL_HEADROOM_VARIABLE) or defaults.POOL_HEADROOM_BYTES)
    values["pool"] = PoolOptions(values.pop("btrfs_dir"), headroom_bytes)
    values["web_ui"] = _web_ui_options(parser, values)
    values["log_retention"] = Retention(values.pop("keep_logs"), values.pop("keep_logs_size"))
    as_root = os.geteuid() == 0
    if values["state_dir"] is None:
        values["state_dir"] = Path("/var/lib/orch") if as_root else directories.state_dir(os.environ)
    if values["run_dir"] is None:
        values["run_dir"] = Path("/run/orch") if as_root else directories.run_dir(os.environ)
    return DaemonOptions(**values)
