"""``orch network connect`` and ``disconnect``."""

from __future__ import annotations

import argparse
from typing import Final

from orch._standalone.container import find_standalone
from orch._standalone.networks import set_attachment
from orch_cli.connection import control
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.queries import get, note
from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Network, Service
from orch_proto.types_pb2 import OBJECT_KIND_NETWORK, OBJECT_KIND_SERVICE, NetworkAttachmentConfig


def _configure_targets(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("network", metavar="NETWORK", help="name or ID of the network")
    parser.add_argument("target", metavar="CONTAINER|SERVICE", help="a container from orch run, or a service to update")


def _configure_connect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--alias", action="append", default=[], metavar="NAME", help="add a DNS name on the network")
    parser.add_argument("--ip", default="", metavar="ADDRESS", help="use this IPv4 address")
    parser.add_argument("--ip6", default="", metavar="ADDRESS", help="use this IPv6 address")
    _configure_targets(parser)


async def _connect(arguments: argparse.Namespace) -> int:
    attachment = NetworkAttachmentConfig(
        target=arguments.network, aliases=arguments.alias, ipv4_address=arguments.ip, ipv6_address=arguments.ip6
    )
    return await _change(arguments, attachment)


async def _change(arguments: argparse.Namespace, attachment: NetworkAttachmentConfig | None = None) -> int:
    async with control(arguments.host) as stub:
        network = await get(stub, OBJECT_KIND_NETWORK, arguments.network)
        service = await get(
            stub, OBJECT_KIND_SERVICE, await find_standalone(stub, arguments.target) or arguments.target
        )
        assert isinstance(network, Network)
        assert isinstance(service, Service)
        await set_attachment(stub, service, network, attachment)
    if not is_standalone(service):
        name = service.spec.annotations.name
        note(f"a rolling update of {name} has begun; follow it with: orch service ps {name}")
    return EXIT_OK


CONNECT: Final = CommandHandler(_configure_connect, _connect)
DISCONNECT: Final = CommandHandler(_configure_targets, _change)
