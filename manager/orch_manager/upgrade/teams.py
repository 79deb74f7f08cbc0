"""Replaces the stack prefixes, quotas, domain grants, shares and policies of 0.1.0 with teams."""

from __future__ import annotations

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.teams.stored_specs import fit_service
from orch_manager.teams.transfers import guest_names, set_owner
from orch_manager.upgrade.division import Division
from orch_manager.upgrade.findings import socket_loss
from orch_manager.upgrade.prefixes import ended_deny_rules, other_ended_rules, port_holder, teams_of_prefixes
from orch_proto.objects_pb2 import Network, Node, Service, UpgradeNotes


def convert_prefixes(transaction: Transaction) -> None:
    """Creates the teams, gives them their objects, and notes what the administrators need to know."""
    cluster = copy_of(cluster_of(transaction))
    for team in teams_of_prefixes(transaction):
        cluster.teams[team.name].CopyFrom(team)
    holder = port_holder(transaction, cluster.teams)
    if holder is not None:
        cluster.teams[holder.name].CopyFrom(holder)
    division = Division(transaction, cluster)
    notes = UpgradeNotes(
        withheld=division.withheld(),
        deny_rules=ended_deny_rules(transaction),
        other_rules=other_ended_rules(transaction, cluster.teams, holder),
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
    shared = [item for item in transaction.all(Network) if item.shared_with or item.formerly_shared_with]
    guests = guest_names(transaction, (service for service in transaction.all(Service) if not service.team))
    for network in map(copy_of, shared):
        network.ClearField("shared_with")
        network.formerly_shared_with[:] = sorted(guests.get(network.id, ()))
        transaction.update(network)
