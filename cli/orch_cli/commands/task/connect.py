"""``orch network connect|disconnect``: adds a container or service to a network, or removes it."""

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, note
from orch_cli.handler import CommandHandler
from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import NetworkAttachmentConfig


def _configure_targets(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("network", metavar="NETWORK", help="name or ID of the network")
    parser.add_argument(
        "target", metavar="CONTAINER|SERVICE", help="a standalone container, or a service, which is then updated"
    )


def _configure_connect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--alias", action="append", default=[], metavar="NAME", help="add a DNS name on the network")
    parser.add_argument("--ip", default="", metavar="ADDRESS", help="use this IPv4 address")
    parser.add_argument("--ip6", default="", metavar="ADDRESS", help="use this IPv6 address")
    _configure_targets(parser)


async def _connect(arguments: argparse.Namespace) -> int:
    attachment = NetworkAttachmentConfig(
        target=arguments.network, aliases=arguments.alias, ipv4_address=arguments.ip, ipv6_address=arguments.ip6
    )
    async with connect(arguments) as cluster:
        return _report(await cluster.containers.connect(arguments.target, attachment))


async def _disconnect(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        return _report(await cluster.containers.disconnect(arguments.target, arguments.network))


def _report(service: Service) -> int:
    if not is_standalone(service):
        name = service.spec.annotations.name
        note(f"a rolling update of {name} has begun; follow it with: orch service ps {name}")
    return EXIT_OK


CONNECT: Final = CommandHandler(_configure_connect, _connect)
DISCONNECT: Final = CommandHandler(_configure_targets, _disconnect)
