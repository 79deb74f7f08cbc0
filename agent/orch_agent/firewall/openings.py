"""Adds and removes the rules that open the host's firewall, as far as the administrator has agreed."""

import re
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final

from orch_agent.errors import FirewallCommandFailed
from orch_agent.firewall.detection import detect_firewalls
from orch_agent.firewall.needs import FirewallFacts, Need, is_obsolete, node_needs, rules_for
from orch_agent.firewall.programs import run_command
from orch_agent.firewall.record import FirewallRecord, RecordedRule, RecordFile
from orch_agent.firewall.rules import Firewall, Firewalld, Rule, Traffic
from orch_model.network.firewall_openings import JOIN, NODES, TASKS
from orch_network.kernel.nftables import Hook
from orch_proto.daemon_pb2 import FirewallOpening, HostFirewallResponse
from orch_rpc.errors import FailedPrecondition
from orch_support import loggers

log = loggers.get("firewall")
#: A thread keeps running after its asyncio task was cancelled, so it can overlap with a thread of the next agent.
_CHANGING: Final = threading.Lock()
_ALLOW_NODES: Final = "orch node firewall --allow-nodes"
#: An address that is reserved for documentation (RFC 5737).
_EXAMPLE_CLIENT: Final = "203.0.113.7"


class _Pass:
    """One pass over the host's firewall. It runs each listing once, and remembers the commands that changed rules."""

    def __init__(self, record: FirewallRecord) -> None:
        self.record = record
        self.ran: list[str] = []
        self._list = cache(run_command)
        #: Whether a rule is present, by (listing, pattern), for the rules that have changed since their listing.
        self._changed: dict[tuple[str, str], bool] = {}

    def is_present(self, rule: Rule) -> bool:
        if (rule.listing, rule.pattern) in self._changed:
            return self._changed[rule.listing, rule.pattern]
        return re.search(rule.pattern, self._list(rule.listing), re.MULTILINE) is not None

    def refusal(self, rule: Rule) -> str:
        """Returns the administrator's rule that denies exactly the traffic of `rule`, or "" if there is none."""
        found = re.search(rule.pattern, self._list(rule.listing), re.MULTILINE)
        return found[0] if found and found.groupdict().get("refusal") else ""

    def add(self, need: Need, rule: Rule) -> None:
        """Adds a rule unless the firewall has it, and records it."""
        earlier = next((each for each in self.record.rules if (each.key, each.rule) == (need.key, rule)), None)
        is_missing = not self.is_present(rule)
        if is_missing:
            self._run(rule.add, rule, is_present=True)
        if earlier is not None and is_missing:
            self.record.rules.remove(earlier)
        if earlier is None or is_missing:
            self.record.rules.append(RecordedRule(need.key, need.address, rule, is_ours=is_missing))

    def remove(self, recorded: RecordedRule) -> None:
        """Removes a rule from the record, and from the firewall if orch has added it."""
        try:
            if recorded.is_ours and self.is_present(recorded.rule):
                self._run(recorded.rule.remove, recorded.rule, is_present=False)
        except FirewallCommandFailed:
            # A rule that is not saved has gone with its chain, or with the stopped firewalld.
            if recorded.rule.is_saved:
                raise
        self.record.rules.remove(recorded)

    def _run(self, command: str, rule: Rule, *, is_present: bool) -> None:
        run_command(command)
        log.info("firewall.changed", command=command)
        self.ran.append(command)
        self._changed[rule.listing, rule.pattern] = is_present


class HostOpenings:
    """Opens the host's firewall for what the administrator has agreed to. The methods block, so use a thread.

    Args:
        state_dir: where the consent and the added rules are recorded.
        is_automatic: False for ``orchd --firewall=off``. The firewall then changes only through `open` and `close`.
    """

    def __init__(self, state_dir: Path, *, is_automatic: bool) -> None:
        self._file = RecordFile(state_dir)
        self._is_automatic = is_automatic
        #: The latest record. A change replaces it, so other threads may read it.
        self.record = self._file.load()

    def open(self, keys: Collection[str], facts: FirewallFacts) -> HostFirewallResponse:
        """Records the consent to the openings with these keys, adds their rules, and describes all openings.

        Raises:
            FailedPrecondition: a command has failed. The error lists the commands to run by hand.
        """
        firewalls = self._firewalls(facts)
        needs = list(node_needs(facts, firewalls))
        chosen = [need for need in needs if need.key in keys]
        with self._changing() as changes:
            changes.record.agreed.update(need.key for need in chosen)
            try:
                if chosen:
                    self._remove_obsolete(changes, facts)
                for need in chosen:
                    for rule in need.rules:
                        changes.add(need, rule)
                return self._describe(changes, needs, firewalls, facts)
            except FirewallCommandFailed as error:
                commands = (rule.add for need in chosen or needs for rule in need.rules)
                left = [command for command in commands if command not in changes.ran]
                raise _failure("cannot configure this host's firewall", error, left) from error

    def close(self, *, keeps_tasks: bool = False) -> HostFirewallResponse:
        """Withdraws all consent, and removes the rules that orch has added.

        With `keeps_tasks`, the rules that need no consent stay, so that running tasks keep their connections.

        Raises:
            FailedPrecondition: a command has failed. The error lists the commands to run by hand.
        """
        with self._changing() as changes:
            record = changes.record
            record.agreed.clear()
            try:
                for recorded in record.rules[::-1]:
                    if not (keeps_tasks and self._is_automatic and _needs_no_consent(recorded.key, recorded.rule)):
                        changes.remove(recorded)
            except FirewallCommandFailed as error:
                left = [each.rule.remove for each in reversed(record.rules) if each.is_ours]
                record.rules.clear()
                raise _failure("cannot close this host's firewall", error, left) from error
            return HostFirewallResponse(ran=changes.ran)

    def maintain(self, facts: FirewallFacts) -> None:
        """Removes the rules that are obsolete, and adds the agreed rules that are new or have been lost.

        If the firewall saves its rules, each is added only once, because a missing rule was then deleted on purpose.

        Raises:
            FirewallCommandFailed: a command has failed.
        """
        if not self._is_automatic:
            return
        firewalls = self._firewalls(facts)
        with self._changing() as changes:
            record = changes.record
            if NODES in record.agreed:
                record.addresses = facts.addresses
            self._remove_obsolete(changes, facts)
            saved = {(each.key, each.rule) for each in record.rules if each.rule.is_saved}
            for need in node_needs(facts, firewalls):
                for rule in need.rules:
                    is_allowed = need.key in record.agreed or _needs_no_consent(need.key, rule)
                    if is_allowed and (need.key, rule) not in saved:
                        changes.add(need, rule)

    def _firewalls(self, facts: FirewallFacts) -> list[Firewall]:
        return detect_firewalls(uses_mark=self._is_automatic, data_path_address=facts.data_path_address)

    @contextmanager
    def _changing(self) -> Iterator[_Pass]:
        """Yields a pass with a copy of the record, and saves the copy afterwards, even if a command has failed."""
        with _CHANGING:
            before = self._file.load()
            changes = _Pass(FirewallRecord(set(before.agreed), list(before.rules), before.addresses))
            try:
                yield changes
            finally:
                self.record = changes.record
                if changes.record != before:
                    self._file.save(changes.record)

    @staticmethod
    def _remove_obsolete(changes: _Pass, facts: FirewallFacts) -> None:
        for recorded in changes.record.rules[::-1]:
            if is_obsolete(recorded.key, recorded.address, facts):
                changes.remove(recorded)

    def _describe(
        self, changes: _Pass, needs: Sequence[Need], firewalls: Sequence[Firewall], facts: FirewallFacts
    ) -> HostFirewallResponse:
        openings: dict[str, FirewallOpening] = {}
        notes = []
        for need in needs:
            if not need.rules and not self._is_automatic:
                continue
            opening = openings.setdefault(need.key, FirewallOpening(key=need.key, is_open=True))
            opening.description = need.description
            for rule in need.rules:
                if not changes.is_present(rule):
                    opening.is_open = False
                    opening.commands[:] = dict.fromkeys([*opening.commands, rule.add])
                elif refusal := changes.refusal(rule):
                    opening.is_open = False
                    notes.append(f"orch does not replace your rule `{refusal}`. Delete it to open that port.")
        # No command can open a port for a later node or a later promotion. The daemon does that, once it has consent.
        if self._is_automatic and NODES in openings:
            openings[NODES].description += ", also future ones"
            if NODES not in changes.record.agreed:
                openings[NODES].is_open = False
                openings[NODES].commands[:] = [_ALLOW_NODES]
        if JOIN in openings and not facts.is_manager:
            openings[JOIN].is_open = JOIN in changes.record.agreed
        if firewalls:
            notes += self._notes(firewalls, facts, needs)
        names = [firewall.name for firewall in firewalls]
        return HostFirewallResponse(firewalls=names, openings=openings.values(), ran=changes.ran, notes=notes)

    def _notes(self, firewalls: Sequence[Firewall], facts: FirewallFacts, needs: Sequence[Need]) -> Iterator[str]:
        if not self._is_automatic:
            yield "orchd runs with --firewall=off, so repeat this command whenever a node joins or a port is published."
        if any(not rule.is_saved for need in needs if need.key != TASKS for rule in need.rules):
            remedy = "orch restores the rules that --apply adds" if self._is_automatic else "Save them yourself"
            yield f"This firewall loses added rules at a reload or a reboot. {remedy}."
        if any(isinstance(firewall, Firewalld) for firewall in firewalls):
            yield (
                "firewalld lets all clients reach published ports, as it does with Docker's, unless StrictForwardPorts "
                "is set. To keep a port private, publish it at 127.0.0.1 or at a private address."
            )
        ports = range(facts.manager_port, facts.manager_port + 1)
        client = Traffic(Hook.INPUT, f"client {_EXAMPLE_CLIENT}", "tcp", ports, source=_EXAMPLE_CLIENT)
        if facts.is_manager and (rules := rules_for([client], firewalls)):
            commands = "".join(f"\n    sudo {rule.add}" for rule in rules)
            yield f"A client that connects with a certificate instead of ssh:// needs a rule for its address:{commands}"


def _needs_no_consent(key: str, rule: Rule) -> bool:
    """Returns whether a rule lets tasks pass firewalld or legacy iptables, as the rule for the mark does elsewhere.

    An nftables table that is not named ``filter`` may be a VPN's kill switch, so orch asks before it changes that.
    """
    return key == TASKS and not rule.add.startswith("nft ")


def _failure(what: str, error: FirewallCommandFailed, commands: Sequence[str]) -> FailedPrecondition:
    advice = "\n        ".join(["fix that and repeat the command, or run these as root:", *commands])
    return FailedPrecondition(what, str(error), advice if commands else "fix that, and repeat the command")
