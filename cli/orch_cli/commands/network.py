"""``orch network``: manages networks."""

import argparse
import ipaddress
from functools import partial
from ipaddress import IPv4Network, IPv6Network
from typing import Final

from orch_cli.connection import apply_to_references, connect
from orch_cli.errors import EXIT_OK, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import add_prune_filter_option, read_filters, read_prune_filter, take_for_manager
from orch_cli.options.values import parse_pairs
from orch_cli.output.listing import Column, Listing, add_list_options, flag_text, labels_text, print_listing, short_id
from orch_cli.output.units import format_time
from orch_docker.filters import filter_keys
from orch_docker.list_filters import NETWORK_FILTERS, PRUNE_FILTERS, network_matches
from orch_docker.networks import network_document
from orch_model.network.features import ENCRYPTED_OPTION, MTU_OPTION, set_encryption
from orch_proto import defaults
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import NetworkSpec
from orch_proto.types_pb2 import Annotations, Ipam, IpamPool
from orch_support.text import is_decimal, natural_key

NETWORKS: Final = Listing[Network](
    columns=(
        Column("ID", "NETWORK ID", lambda network: network.id, shorten=short_id),
        Column("Name", "NAME", lambda network: network.spec.annotations.name),
        Column("Driver", "DRIVER", lambda network: network.spec.driver or "overlay"),
        Column("Scope", "SCOPE", lambda network: "local" if network.spec.driver == "bridge" else "cluster"),
    ),
    quiet="ID",
    extra=(
        Column("Subnet", "SUBNET", lambda network: ", ".join(pool.subnet for pool in network.ipam.pools)),
        Column("IPv4", "IPV4", lambda network: flag_text(not network.spec.disable_ipv4)),
        Column("IPv6", "IPV6", lambda network: flag_text(network.spec.enable_ipv6)),
        Column("Encrypted", "ENCRYPTED", lambda network: flag_text(network.spec.encrypted)),
        Column("Internal", "INTERNAL", lambda network: flag_text(network.spec.internal)),
        Column("Attachable", "ATTACHABLE", lambda network: flag_text(network.spec.attachable)),
        Column("Team", "TEAM", lambda network: network.team),
        Column("Labels", "LABELS", lambda network: labels_text(network.spec.annotations.labels)),
        Column("CreatedAt", "CREATED AT", lambda network: format_time(network.meta.created_at_unix_ms)),
    ),
)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    # Filter on the SCOPE column, because it differs from the Docker API's scope. Docker's "swarm" is accepted for
    # "cluster".
    scopes = {scope.replace("swarm", "cluster") for scope in filters.pop("scope")}
    async with connect(arguments) as cluster:
        networks = await cluster.networks.list(*take_for_manager(filters, "stack"))
        unused = await cluster.networks.unused() if filters.flag("dangling") is not None else []
    unused_ids = {network.id for network in unused}
    networks = [each for each in networks if network_matches(filters, network_document(each), unused_ids)]
    rows = NETWORKS.rows(networks, no_trunc=arguments.no_trunc)
    rows = [row for row in rows if not scopes or row["Scope"] in scopes]
    print_listing(NETWORKS, sorted(rows, key=lambda row: natural_key(row["Name"])), arguments)
    return EXIT_OK


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the new network")
    parser.add_argument(
        "-d",
        "--driver",
        default="overlay",
        choices=("overlay", "bridge", "macvlan", "ipvlan"),
        help="overlay spans nodes, bridge is local to each node, macvlan and ipvlan attach to a host interface",
    )
    parser.add_argument("--ipv6", action="store_true", help="enable IPv6 (implied by an IPv6 subnet)")
    parser.add_argument(
        "--ipv6=false", dest="disable_ipv6", action="store_true", help="use IPv4 only, even if a node has no IPv4 route"
    )
    parser.add_argument("--ipv4=false", dest="disable_ipv4", action="store_true", help="use IPv6 only")
    parser.add_argument(
        "--subnet",
        action="append",
        default=[],
        metavar="CIDR",
        help="subnet such as 10.5.0.0/24, one per IP version (default: the next free subnet)",
    )
    parser.add_argument(
        "--gateway",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="gateway address (default: the first address of the subnet)",
    )
    parser.add_argument(
        "--ip-range", action="append", default=[], metavar="CIDR", help="allocate addresses only from this range"
    )
    parser.add_argument(
        "--aux-address", action="append", default=[], metavar="NAME=ADDRESS", help="exclude an address from allocation"
    )
    parser.add_argument("--internal", action="store_true", help="block traffic to external networks")
    parser.add_argument(
        "--attachable", action="store_true", help="let standalone containers (`orch run`) join the network"
    )
    parser.add_argument("--label", action="append", default=[], metavar="NAME=VALUE", help="set a label (repeatable)")
    parser.add_argument(
        "-o",
        "--opt",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="mtu=BYTES; cloud-metadata=true; encrypted[=false] (overlay); "
        "parent=INTERFACE, macvlan_mode=MODE (macvlan); parent=INTERFACE (ipvlan)",
    )


def _take_mtu(options: dict[str, str]) -> int:
    found = [options.pop(name) for name in ("mtu", MTU_OPTION) if name in options]
    if not found:
        return 0
    minimum, maximum = defaults.NETWORK_MTU_MIN, defaults.NETWORK_MTU_MAX
    if not is_decimal(found[0]) or not minimum <= int(found[0]) <= maximum:
        raise UsageError(
            f"{found[0]!r} is not a valid MTU",
            f"it must be between {minimum} and {maximum} bytes",
            "use --opt mtu=1400",
        )
    return int(found[0])


def _pools(arguments: argparse.Namespace) -> list[IpamPool]:
    """Returns an IPAM pool for each ``--subnet`` of ``orch network create``.

    Each ``--gateway``, ``--ip-range`` and ``--aux-address`` goes to the pool whose subnet contains it.
    """
    pools = {_network("--subnet", text): IpamPool(subnet=text) for text in arguments.subnet}

    def pool_of(option: str, text: str) -> IpamPool:
        part = _network(option, text)
        for subnet, pool in pools.items():
            if part.version == subnet.version and subnet.supernet_of(part):  # type: ignore[arg-type]  # same IP version
                return pool
        raise UsageError(f"invalid {option} {text}", "it is not in any subnet", "specify the subnet with --subnet")

    for text in arguments.gateway:
        pool_of("--gateway", text).gateway = text
    for text in arguments.ip_range:
        pool_of("--ip-range", text).ip_range = text
    for name, text in parse_pairs(arguments.aux_address, "auxiliary address").items():
        pool_of("--aux-address", text).auxiliary_addresses[name] = text
    return list(pools.values())


def _network(option: str, text: str) -> IPv4Network | IPv6Network:
    try:
        return ipaddress.ip_network(text)
    except ValueError as error:
        raise UsageError(
            f"{option} {text!r} is not a valid network or address", str(error), "use 10.5.0.0/24"
        ) from error


async def _run_create(arguments: argparse.Namespace) -> int:
    pools = _pools(arguments)
    options = parse_pairs(arguments.opt, "option")
    encryption = options.pop(ENCRYPTED_OPTION, None)
    spec = NetworkSpec(
        annotations=Annotations(name=arguments.name, labels=parse_pairs(arguments.label, "label")),
        driver=arguments.driver,
        internal=arguments.internal,
        attachable=arguments.attachable,
        mtu=_take_mtu(options),
        driver_options=options,
        enable_ipv6=arguments.ipv6 or arguments.disable_ipv4 or any(":" in pool.subnet for pool in pools),
        disable_ipv4=arguments.disable_ipv4,
        disable_ipv6=arguments.disable_ipv6,
        ipam=Ipam(driver="default", pools=pools) if pools else None,
    )
    if encryption is not None:
        set_encryption(spec, encryption)
    async with connect(arguments) as cluster:
        created = await cluster.networks.create(spec)
    for warning in created.warnings:
        warn(warning)
    print(created.value.id)
    return EXIT_OK


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="NETWORK", nargs="+", help="name, ID or ID prefix")


async def _run_rm(arguments: argparse.Namespace) -> int:
    return await apply_to_references(lambda cluster, reference: cluster.networks.remove(reference), arguments)


def _configure_prune(parser: argparse.ArgumentParser) -> None:
    # Accepted for compatibility with Docker, where it skips the confirmation prompt.
    parser.add_argument("-f", "--force", "-y", "--yes", action="store_true", help=argparse.SUPPRESS)
    add_prune_filter_option(parser, PRUNE_FILTERS)


async def _run_prune(arguments: argparse.Namespace) -> int:
    conditions = read_prune_filter(arguments)
    async with connect(arguments) as cluster:
        removed = await cluster.networks.prune(only=conditions, on_removed=print)
    if not removed:
        note("No unused networks to remove")
    return EXIT_OK


LS: Final = CommandHandler(
    partial(add_list_options, no_trunc=True, filters=NETWORK_FILTERS | filter_keys("stack")), _run_ls
)
CREATE: Final = CommandHandler(_configure_create, _run_create)
PRUNE: Final = CommandHandler(_configure_prune, _run_prune)
RM: Final = CommandHandler(_configure_rm, _run_rm)
