"""Shows what a host's firewall must let in, and asks for the consent to open it (decision 110)."""

import shlex
from collections.abc import Collection, Sequence

from google.protobuf import json_format

import orch
from orch_cli.connection import print_notice
from orch_cli.errors import CliError, note
from orch_cli.hosts.facts import ORCH
from orch_cli.hosts.shell import RootShell
from orch_cli.hosts.steps import report as report_progress
from orch_cli.questions import ask, can_ask
from orch_model.network.firewall_openings import JOIN, NODES
from orch_proto.daemon_pb2 import FirewallOpening, HostFirewallResponse


def closed_openings(report: HostFirewallResponse, keys: Collection[str] = ()) -> list[FirewallOpening]:
    """Returns the openings that are still closed, only those with `keys` if any are given.

    The result is empty if no command is left to run, as when only a worker's join port is closed.
    """
    closed = [each for each in report.openings if not each.is_open and (not keys or each.key in keys)]
    return closed if any(each.commands for each in closed) else []


def opening_lines(openings: Sequence[FirewallOpening]) -> list[str]:
    """Formats closed openings as a shell script, with a comment that says what each command is for."""
    lines = []
    for opening in openings:
        lines += [f"    # {opening.description}", *(f"    sudo {command}" for command in opening.commands)]
    return lines


def agrees(
    report: HostFirewallResponse, closed: Sequence[FirewallOpening], host: str, later: str, *, yes: bool
) -> bool:
    """Shows closed openings, and returns whether the user agrees to open them. Without a terminal, only `yes` agrees.

    Args:
        report: the state of the host's firewall.
        closed: the openings to ask about.
        host: how the question refers to the host.
        later: the command that opens the firewall later.
        yes: whether the user has agreed in advance.
    """
    if not closed:
        return False
    heading = f"The firewall of {host} ({', '.join(report.firewalls)}) must let in:"
    note("\n".join(["", heading, "", *opening_lines(closed), ""]))
    if yes or (can_ask() and ask("Open these ports?", "nothing was opened", "it needs your consent")):
        return True
    note(f"The firewall is unchanged. To open it later, run: {later}")
    return False


def apply_command(host: str = "") -> str:
    """Returns the command that opens the firewall of an ssh destination, or of this host if `host` is empty."""
    return f"orch node firewall --apply {shlex.quote(host)}" if host else "orch node firewall --apply"


async def ask_for_openings(daemon: orch.Daemon, *, yes: bool) -> list[str]:
    """Offers to open the firewall of a daemon's host, and returns the keys of the openings that the user agrees to.

    The offer is part of another command, which must also work with a daemon that cannot report on its firewall.
    """
    try:
        report = await daemon.firewall()
    except orch.OrchError as error:
        if isinstance(error, orch.FailedPrecondition):
            note(f"warning: {error}")
        return []
    closed = closed_openings(report)
    return [each.key for each in closed] if agrees(report, closed, "this host", apply_command(), yes=yes) else []


async def open_agreed(daemon: orch.Daemon, keys: Collection[str]) -> None:
    """Opens what `ask_for_openings` has returned. A failure is only a warning, because the command has done its job."""
    if not keys:
        return
    try:
        report = await daemon.firewall(open_keys=keys)
    except orch.OrchError as error:
        note(f"warning: {error}")
        return
    if any(each.key in keys and not each.is_open for each in report.openings):
        note("warning: a rule of the firewall keeps a port closed; see: orch node firewall")
    elif report.ran:
        note("These ports are now open. `orch node firewall` shows them.")


async def offer_on_manager(host: str, *, yes: bool) -> None:
    """Offers to let new nodes through the firewall of the manager that `host` selects, as ``--host`` does.

    Nothing happens if the client connects with a certificate, because only ssh and the local socket reach a daemon.
    """
    try:
        async with orch.connect_daemon(host, on_notice=print_notice) as daemon:
            report = await daemon.firewall()
            closed = closed_openings(report, (NODES, JOIN))
            if not closed:
                return
            name = (await daemon.info()).hostname
            if agrees(report, closed, f"manager {name}", apply_command(), yes=yes):
                await open_agreed(daemon, [each.key for each in closed])
    except orch.OrchError:
        return


async def offer_through_ssh(shell: RootShell, report: HostFirewallResponse, *, yes: bool) -> bool:
    """Offers to open what `report` shows as closed in a host's firewall, and returns whether it was opened."""
    if not agrees(report, closed_openings(report), shell.name, apply_command(shell.name), yes=yes):
        return False
    await remote_firewall(shell, "--apply")
    report_progress(shell, "opened the firewall")
    return True


async def remote_firewall(shell: RootShell, flag: str = "") -> HostFirewallResponse:
    """Runs ``orch node firewall`` with a flag such as "--apply" on a host, and returns its report.

    Raises:
        CliError: the command has failed.
    """
    script = f"report=$({ORCH} node firewall --format json {flag}) && printf %s \"$report\" | tr -d '\\n'"
    lines = await shell.run(script, "configure the firewall")
    try:
        return json_format.Parse(lines[-1], HostFirewallResponse(), ignore_unknown_fields=True)
    except (IndexError, json_format.ParseError) as error:
        raise CliError(f"cannot read the firewall of {shell.name}", f"its answer is not valid: {error}") from error
