"""Converts a backup in memory, and prints what changes for users. `orch node upgrade` runs it as a child process.

The backup comes from standard input. Nothing is printed for a cluster that notices no difference.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator

from orch_manager.state.queries import name_of
from orch_manager.store.snapshot import read_snapshot
from orch_manager.store.tables import State, StoreReader, cluster_of
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.teams.calls import list_teams
from orch_manager.upgrade.conversions import convert
from orch_manager.upgrade.findings import upgrade_findings
from orch_manager.upgrade.prefixes import prefix_of, teams_of_prefixes
from orch_model.access.allowance import format_ports
from orch_model.compatibility import is_converted
from orch_proto import defaults
from orch_proto.control_pb2 import TeamSummary
from orch_proto.objects_pb2 import Service
from orch_rpc.backups import read_backup
from orch_rpc.callers import LOCAL


def preview(before: StoreReader) -> Iterator[str]:
    """Yields the lines that describe the state after its conversion."""
    after = PendingState(before)
    while not is_converted(cluster_of(after)):
        convert(Transaction(after, 0))
    heirs = {team.name for team in teams_of_prefixes(before)}  # A finding describes the holder of ports.
    for summary in list_teams(after, LOCAL):
        if summary.team.name in heirs:
            yield from _team(summary)
    policy = cluster_of(before).spec.policy
    for grant in policy.stack_grants:
        yield f"stack {grant.stack} has lost its grant of {', '.join(grant.privileges)}: use orch team set --allow"
    if policy.allow:
        yield f"cluster no longer allows deployers {', '.join(policy.allow)}: use orch team set --allow"
    for service in before.all(Service):
        converted = after.get(Service, service.id) or service
        if service.HasField("previous") and not converted.HasField("previous"):
            yield f"service {name_of(service)} cannot be rolled back: its previous version exceeds its team's allowance"
    for finding in upgrade_findings(after):
        yield f"{finding.subject} {finding.summary}"
        yield from (f"  {text}" for text in (finding.cause, finding.advice, finding.command) if text)


def _team(summary: TeamSummary) -> Iterator[str]:
    team = summary.team
    yield f"team {team.name} has replaced the prefix {prefix_of(team)}"
    details = {
        "members": ", ".join(summary.members),
        "stacks": ", ".join(summary.stacks),
        "domains": ", ".join(team.domains),
        "ports": format_ports(team),
        "shared networks": ", ".join(team.networks),
        "tasks": str(team.tasks) if team.HasField("tasks") else "",
        "memory": f"{team.memory_bytes / defaults.MIB:.10g} MiB" if team.HasField("memory_bytes") else "",
        "names that stay with the administrators": ", ".join(team.reserved_names),
        "images that stay with the administrators": ", ".join(team.reserved_images),
        "new tasks": "have no raw sockets (NET_RAW), which some versions of ping need",
    }
    yield from (f"  {label}: {text}" for label, text in details.items() if text)


def main() -> None:
    """Runs the process."""
    state = State()
    _, items = read_snapshot(io.BytesIO(read_backup(sys.stdin.buffer).data))
    for item in items:
        state.put(item)
    for line in preview(state):
        sys.stdout.buffer.write(line.replace("\n", " ").encode() + b"\n")


if __name__ == "__main__":
    main()
