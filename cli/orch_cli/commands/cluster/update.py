"""``orch cluster update``: changes cluster-wide settings."""

import argparse
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Final

from orch_cli.commands.cluster.unlock_key import print_unlock_key
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError, path_errors, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.credential_files import read_text
from orch_model.cluster_settings import EXTERNAL_ACCOUNT_ADVICE, external_account_problem
from orch_model.ingress.proxies import NETWORK_PREFIX, former_balancers, within
from orch_proto import defaults
from orch_proto.specs_pb2 import ClusterSpec, IngressConfig, TrustedNetwork
from orch_support.units import parse_duration_ms

_ALL: Final = "all"
_TUNNEL_NOTE: Final = (
    'A tunnel client on a trusted network connects to http://node, given extra_hosts: ["node:host-gateway"].\n'
    "It must run on an ingress node, and have no other network that is not internal."
)


def _duration_ms(text: str) -> int:
    try:
        return parse_duration_ms(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _configure_update(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Settings that you leave out stay as they are. The defaults are those of a new cluster."
    parser.add_argument("--name", help="name of the cluster, which notifications show")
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
        "--failover-lease",
        type=_duration_ms,
        metavar="DURATION",
        help=f"how long a volume with failover keeps serving without a leader (default: {defaults.LEASE_MS // 1000}s); "
        "a longer lease also delays each failover",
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
    parser.add_argument(
        "--backup-min-age",
        type=_duration_ms,
        metavar="DURATION",
        help="keep every backup for at least this long, whatever its volume's retention says (default: 7d)",
    )
    parser.add_argument(
        "--autolock",
        action="store_true",
        default=None,
        help="require an unlock key when a manager starts, and print the key; --autolock=false turns that off",
    )
    routes = parser.add_argument_group("routes", 'An empty value ("") restores the default.')
    routes.add_argument(
        "--acme-directory",
        metavar="URL|off",
        help="ACME server that issues certificates (default: Let's Encrypt); with off, the local CA signs them",
    )
    routes.add_argument(
        "--acme-ca-file", metavar="FILE", help="CA of the ACME server's own TLS certificate (default: the system's CAs)"
    )
    routes.add_argument("--acme-email", metavar="ADDRESS", help="contact address for the CA (default: none)")
    routes.add_argument(
        "--acme-eab-id", metavar="ID", help="key ID, if the CA requires an external account binding (default: none)"
    )
    routes.add_argument(
        "--acme-eab-key-file",
        metavar="FILE",
        help="HMAC key of the external account binding; - reads it from standard input",
    )
    routes.add_argument(
        "--trusted-proxies",
        action="append",
        metavar="CIDR[,CIDR]",
        help="proxies in front of the cluster, whose X-Forwarded-For is kept; network:NAME means the tasks "
        "of a network; replaces the list (default: none)",
    )
    routes.add_argument(
        "--proxy-protocol",
        nargs="?",
        const=_ALL,
        metavar="CIDR[,CIDR]",
        help="expect a PROXY header from all trusted addresses, or only from these (default: from none)",
    )
    routes.add_argument(
        "--no-proxy-protocol", action="store_const", const="", dest="proxy_protocol", help="expect no PROXY header"
    )
    routes.add_argument(
        "--ingress-constraint",
        action="append",
        metavar="CONSTRAINT",
        help="nodes that serve routes, such as node.labels.edge==true; replaces the list (default: all nodes)",
    )
    routes.add_argument(
        "--access-log",
        action=argparse.BooleanOptionalAction,
        help="log every request to a route in /var/lib/orch/access.log on its node (default: no)",
    )


def _proxy_settings(arguments: argparse.Namespace) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if arguments.trusted_proxies is not None:
        words = dict.fromkeys(" ".join(arguments.trusted_proxies).replace(",", " ").split())
        networks = [word for word in words if word.startswith(NETWORK_PREFIX)]
        settings["trusted_proxies"] = [word for word in words if word not in networks]
        settings["trusted_networks"] = [TrustedNetwork(name=word.removeprefix(NETWORK_PREFIX)) for word in networks]
    if arguments.proxy_protocol is not None:
        sources = arguments.proxy_protocol.replace(",", " ").split()
        settings["proxy_protocol"] = bool(sources)
        settings["proxy_protocol_sources"] = [] if sources == [_ALL] else sources
    return settings


def _ingress_settings(arguments: argparse.Namespace) -> dict[str, Any]:
    """Returns the ingress settings that the command line changes, keyed by their field in `IngressConfig`."""
    constraints = arguments.ingress_constraint
    with path_errors("read the ACME server's CA"):
        ca_pem = Path(arguments.acme_ca_file).read_bytes() if arguments.acme_ca_file else b""
    settings = {
        "acme_directory": arguments.acme_directory,
        "acme_ca_pem": None if arguments.acme_ca_file is None else ca_pem,
        "acme_email": arguments.acme_email,
        **_proxy_settings(arguments),
        "constraints": None if constraints is None else [text for text in constraints if text],
        "access_log": arguments.access_log,
    }
    return {field: value for field, value in settings.items() if value is not None}


def _eab_key(arguments: argparse.Namespace) -> str:
    if bool(arguments.acme_eab_id) != bool(arguments.acme_eab_key_file):
        advice = "give both --acme-eab-id and --acme-eab-key-file"
        raise UsageError("cannot update the cluster", "an external account has a key ID and a key", advice)
    key = read_text(arguments.acme_eab_key_file)
    # Validate the external account now, before any other setting is changed.
    if problem := external_account_problem(arguments.acme_eab_id or "", key):
        raise UsageError("cannot update the cluster", problem, EXTERNAL_ACCOUNT_ADVICE)
    return key


def _run_update(arguments: argparse.Namespace) -> Coroutine[Any, Any, int]:
    # Read the key before the event loop starts, because after that Ctrl-C cannot interrupt a blocking read.
    return _update(arguments, _eab_key(arguments))


async def _update(arguments: argparse.Namespace, eab_key: str) -> int:
    settings = (
        arguments.name,
        arguments.cert_expiry,
        arguments.dispatcher_heartbeat,
        arguments.failover_lease,
        arguments.task_history_limit,
        arguments.data_path_port,
        arguments.backup_min_age,
        arguments.acme_eab_id,
    )
    ingress = _ingress_settings(arguments)
    changes_settings = any(value is not None for value in settings) or ingress
    if not changes_settings and arguments.autolock is None:
        raise UsageError("cannot update the cluster", "no options were given", "see orch cluster update --help")

    before, after = IngressConfig(), IngressConfig()

    def edit(spec: ClusterSpec) -> None:
        before.CopyFrom(spec.ingress)
        for field, value in ingress.items():
            spec.ingress.ClearField(field)  # type: ignore[arg-type]
            spec.ingress.MergeFrom(IngressConfig(**{field: value}))
        after.CopyFrom(spec.ingress)
        if arguments.name is not None:
            spec.annotations.name = arguments.name
        if arguments.cert_expiry is not None:
            spec.ca.node_certificate_lifetime_ms = arguments.cert_expiry
        if arguments.dispatcher_heartbeat is not None:
            spec.dispatcher.heartbeat_period_ms = arguments.dispatcher_heartbeat
        if arguments.failover_lease is not None:
            spec.dispatcher.failover_lease_ms = arguments.failover_lease
        if arguments.task_history_limit is not None:
            spec.orchestration.task_history_limit = arguments.task_history_limit
        if arguments.data_path_port is not None:
            spec.network.data_path_port = arguments.data_path_port
        if arguments.backup_min_age is not None:
            spec.backup_min_age_ms = max(arguments.backup_min_age, 1)  # a stored 0 would mean the default

    async with connect(arguments) as cluster:
        if changes_settings:
            await cluster.cluster.edit(edit)
        if arguments.acme_eab_id is not None:
            await cluster.routes.set_external_account(arguments.acme_eab_id, eab_key)
        if arguments.autolock is not None:
            print_unlock_key(await cluster.cluster.set_autolock(enabled=arguments.autolock))
        print("Cluster updated.")
        if ranges := ingress.get("trusted_proxies"):
            addresses = [node.status.address for node in await cluster.nodes.list()]
            if trusted := next(within(addresses, ranges), None):
                warn(
                    f"the trusted proxies include the node at {trusted}, so its tasks can forge a client's address; "
                    "name only the addresses of the proxies"
                )
    if former := former_balancers(before, after):
        warn(
            f"{former[0]} is still trusted, but sends no PROXY header; if it passes TCP on, its clients can forge "
            "their addresses, so remove it from --trusted-proxies"
        )
    if ingress.get("trusted_networks"):
        print(_TUNNEL_NOTE)
    return EXIT_OK


UPDATE: Final = CommandHandler(_configure_update, _run_update)
