"""Replaces the stack prefixes, quotas, domain grants, shares and policies of 0.1.0 with teams."""

from __future__ import annotations

from orch_manager.state.objects import is_guest, referenced_ids
from orch_manager.state.queries import name_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.teams.stored_specs import active_templates, fit_service
from orch_manager.teams.transfers import set_owner
from orch_manager.upgrade.division import Division
from orch_manager.upgrade.findings import socket_loss
from orch_manager.upgrade.prefixes import ended_deny_rules, other_ended_rules, teams_of_prefixes
from orch_proto.objects_pb2 import Network, Node, Service, Stack, UpgradeNotes


def convert_prefixes(transaction: Transaction) -> None:
    """Creates the teams, gives them their objects, and notes what the administrators need to know."""
    cluster = copy_of(cluster_of(transaction))
    for team in teams_of_prefixes(transaction):
        cluster.teams[team.name].CopyFrom(team)
    division = Division(transaction, cluster)
    notes = UpgradeNotes(
        withheld=division.withheld(),
        deny_rules=ended_deny_rules(transaction),
        other_rules=other_ended_rules(transaction, cluster.teams),
        socket_service_ids=[item.id for item in transaction.all(Service) if socket_loss(cluster.teams, item)],
    )
    if notes.ByteSize():
        cluster.upgrade_notes.CopyFrom(notes)
    for field in ("quotas", "domain_grants", "policy"):
        cluster.spec.ClearField(field)
    transaction.update(cluster)

    for item, owner in division.given():
        set_owner(transaction, item, owner)
    for service in transaction.all(Service):
        if service.team:
            fit_service(transaction, service)
        if service.first_open_version:
            edited = transaction.edit(Service, service.id)
            edited.first_open_version = 0
            transaction.update(edited)
    for node in map(copy_of, transaction.all(Node)):
        if node.spec.HasField("policy"):
            node.spec.ClearField("policy")
            transaction.update(node)
    _end_shares(transaction)


def _end_shares(transaction: Transaction) -> None:
    """Keeps only the guests that no team has. A deployer chose their aliases, which could capture others' traffic."""
    shared = {item.id: item for item in transaction.all(Network) if item.shared_with or item.formerly_shared_with}
    guests: dict[str, set[str]] = {key: set() for key in shared}
    for service in (service for service in transaction.all(Service) if not service.team):
        for task in (*active_templates(transaction, service), service.previous_spec.task):
            for key in referenced_ids(task) & shared.keys():
                if is_guest(transaction, service, shared[key]):
                    guests[key].add(name_of(transaction.get(Stack, service.stack_id) or service))
    for network in map(copy_of, shared.values()):
        network.ClearField("shared_with")
        network.formerly_shared_with[:] = sorted(guests[network.id])
        transaction.update(network)
