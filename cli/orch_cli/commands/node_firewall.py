"""``orch node firewall``: shows what a host's firewall must let in, and opens or closes it."""

import argparse
from typing import Final

import orch
from orch_cli.connection import print_notice
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.hosts.firewall import apply_command, closed_openings, opening_lines, remote_firewall
from orch_cli.hosts.shell import root_shell
from orch_cli.output.objects import print_json
from orch_model.network.firewall_openings import NODES
from orch_proto.daemon_pb2 import HostFirewallResponse

_ACTIONS: Final = {
    "--apply": "run the commands that open the ports",
    "--allow-nodes": "only open the cluster ports to the cluster's nodes, including those that join later",
    "--remove": "close all ports that orch has opened, including the cluster ports",
}


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "destination",
        metavar="[USER@]HOST[:PORT]",
        nargs="?",
        default="",
        help="host to log in to with ssh; USER must be root or able to use sudo (default: the node that orch talks to)",
    )
    actions = parser.add_mutually_exclusive_group()
    for flag, text in _ACTIONS.items():
        actions.add_argument(flag, dest="firewall_action", action="store_const", const=flag, default="", help=text)
    parser.add_argument("--format", choices=("text", "json"), default="text", help="text or json")


async def _run(arguments: argparse.Namespace) -> int:
    action = arguments.firewall_action
    if arguments.destination:
        async with root_shell(arguments.destination) as shell:
            report = await remote_firewall(shell, action)
    else:
        async with orch.connect_daemon(arguments.host, on_notice=print_notice) as daemon:
            report = await _call(daemon, action)
    if arguments.format == "json":
        print_json(report)
        return EXIT_OK
    paragraphs = ["\n".join(f"Ran: {command}" for command in report.ran)]
    if action == "--remove":
        paragraphs.append("orch has closed all ports that it had opened in this host's firewall.")
    else:
        paragraphs += _paragraphs(report, arguments.destination)
    print("\n\n".join(filter(None, paragraphs)))
    return EXIT_OK


async def _call(daemon: orch.Daemon, action: str) -> HostFirewallResponse:
    if action == "--remove":
        return await daemon.firewall(remove=True)
    if action == "--allow-nodes":
        return await daemon.firewall(open_keys=[NODES])
    report = await daemon.firewall()
    if action == "--apply" and report.openings:
        return await daemon.firewall(open_keys=[opening.key for opening in report.openings])
    return report


def _paragraphs(report: HostFirewallResponse, destination: str) -> list[str]:
    if not report.firewalls:
        return [
            "This host has no firewall that keeps orch's traffic out, so there is nothing to open.",
            "orch cannot see a firewall outside the host, such as a cloud's. See docs/guides/firewall.md.",
        ]
    name = f"This host's firewall ({', '.join(report.firewalls)})"
    paragraphs = []
    if opened := [f"    {opening.description}" for opening in report.openings if opening.is_open]:
        paragraphs += [f"{name} lets in:", "\n".join(opened)]
        name = "It also"
    if closed := closed_openings(report):
        paragraphs += [f"{name} needs to let in:", "\n".join(opening_lines(closed))]
        paragraphs.append(f"To open all of these, run: {apply_command(destination)}")
    return [*paragraphs, *report.notes]


FIREWALL: Final = CommandHandler(_configure, _run)
