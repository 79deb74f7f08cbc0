"""Lets orch's traffic through the host's own firewall, such as that of Docker or ufw (see decision 110).

A packet must pass every base chain of a hook, so an accept in orch's table cannot undo a drop in another table.
Instead, orch's table marks the packets that may pass, and one rule in each chain of the host's firewall accepts them.
"""

from __future__ import annotations

import errno
import os
from typing import Final

from msgspec.structs import replace

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, family_of, parse_address
from orch_network.datapath.rules.marks import NO_MARKS, marks_ruleset
from orch_network.datapath.rules.sets import NODE_CLUSTER_PORTS, NODE_NODES, port_words
from orch_network.datapath.tables import repair_elements, repair_ruleset
from orch_network.fields import Value, read
from orch_network.host.firewall import RULE_COMMENT, filters_incoming
from orch_network.kernel import accept_rule
from orch_network.kernel.nftables import NFPROTO_INET, Hook, ListedChain, Nftables, NftBatch
from orch_network.store import DesiredStateStore

_TABLE: Final = "filter"
_HOOKS: Final = (Hook.INPUT, Hook.FORWARD, Hook.OUTPUT)
_TRIES: Final = 5
_KIND, _KEY = "firewall", "node"


class ClusterPorts(Value, frozen=True):
    """The addresses of the cluster's nodes, and the ports on which nodes reach each other.

    The host may always send to these ports. If ``admit`` is set, the nodes may also send to them on this host.
    """

    addresses: tuple[str, ...] = ()
    tcp_ports: tuple[int, ...] = ()
    udp_ports: tuple[int, ...] = ()
    admit: bool = False


class _Settings(Value, frozen=True):
    #: None until the agent has said whether orch may change the host's firewall. Until then nothing is added, which
    #: the administrator may have forbidden, and nothing is removed, so that a saved rule keeps its place.
    is_enabled: bool | None = None
    cluster: ClusterPorts = ClusterPorts()


class FirewallAccess:
    """Maintains the chains that mark orch's traffic, and the rules in the host's firewall that accept it.

    Both follow the host's firewall, which changes routinely. Their updates are therefore not reported as repairs.
    """

    def __init__(self, store: DesiredStateStore, nftables: Nftables) -> None:
        self._store = store
        self._nftables = nftables
        stored = store.load(_KIND, lambda value: read(value, _Settings, "stored firewall settings"))
        self._settings = next(stored, _Settings())

    def set_enabled(self, *, is_enabled: bool) -> None:
        """Stores whether orch may change the host's firewall. The next repair of the host's tables applies it."""
        self._save(replace(self._settings, is_enabled=is_enabled))

    def set_cluster_ports(self, cluster: ClusterPorts) -> None:
        """Stores the cluster's nodes and ports. The next repair of the host's tables applies them."""
        self._save(replace(self._settings, cluster=cluster))

    def _save(self, settings: _Settings) -> None:
        if settings != self._settings:
            self._store.save(_KIND, _KEY, settings)
            self._settings = settings
            self._nftables.invalidate()

    def node_addresses(self, family: Family) -> list[bytes]:
        """Returns the packed addresses of the cluster's nodes in one address family."""
        addresses = (parse_address(text, "node") for text in self._settings.cluster.addresses)
        return [address for address in addresses if family_of(address) is family]

    def update_marks(self, family: Family) -> None:
        """Updates the chains and sets that mark packets, in the host's table ``orch`` of one address family."""
        if self._settings.is_enabled is None:
            return
        nftables = self._nftables.for_family(family)
        if not self._settings.is_enabled:
            repair_ruleset(nftables, NO_MARKS)
            return
        cluster = self._settings.cluster
        admits_clients = not filters_incoming(nftables)
        repair_ruleset(nftables, marks_ruleset(family, admits_nodes=cluster.admit, admits_clients=admits_clients))
        ports = [port_words("tcp", port) for port in cluster.tcp_ports]
        ports += [port_words("udp", port) for port in cluster.udp_ports]
        nodes = self.node_addresses(family)
        repair_elements(
            nftables, {NODE_NODES: dict.fromkeys(nodes, b""), NODE_CLUSTER_PORTS: dict.fromkeys(ports, b"")}
        )

    def update_rules(self) -> None:
        """Inserts the accepting rule into each chain of the firewall that lacks it, or removes it if disabled."""
        if self._settings.is_enabled is not None:
            self._set_rules(is_wanted=self._settings.is_enabled)

    def remove_rules(self) -> None:
        """Removes the accepting rule from all chains of the host's firewall."""
        self._set_rules(is_wanted=False)

    def _set_rules(self, *, is_wanted: bool) -> None:
        """Inserts or deletes the accepting rules, and starts again if another program changes the ruleset meanwhile.

        A concurrent reload could otherwise end with two copies of the rule, or give the handle that is about to be
        deleted to another rule.
        """
        for _ in range(_TRIES):
            generation = self._nftables.read_generation()
            for listed in self._filter_chains():
                batch = NftBatch(f"change chain {listed.chain.name}", listed.family, generation)
                try:
                    self._queue_change(batch, listed, is_wanted=is_wanted)
                    self._nftables.commit(batch)
                except KernelError as failure:
                    if failure.number in (errno.ERESTART, errno.EINTR):
                        break
                    continue  # The table's owner refuses changes. If that blocks traffic, the probes report it.
                if batch.requests:
                    generation += 1
            else:
                return

    def _filter_chains(self) -> list[ListedChain]:
        chains = [listed for family in (IPV4, IPV6) for listed in self._nftables.for_family(family).all_chains()]
        unique = dict.fromkeys(chains)  # chains of the inet family are listed for both IPv4 and IPv6
        filters = [each for each in unique if each.chain.kind == "filter" and each.chain.hook in _HOOKS]
        return [each for each in filters if each.table == _TABLE]

    def _queue_change(self, batch: NftBatch, listed: ListedChain, *, is_wanted: bool) -> None:
        handles = self._nftables.find_rules(listed, RULE_COMMENT)
        if not is_wanted:
            for handle in handles:
                batch.delete_rule(listed, handle)
        elif not handles and not self._is_unused(listed):
            batch.insert_rule(listed, _expressions(listed), RULE_COMMENT)

    def _is_unused(self, listed: ListedChain) -> bool:
        """Returns whether a chain has no rules and accepts by policy, so that it needs no accepting rule.

        It must not get one either: ``iptables -X`` deletes such a chain, and fails if a rule appears in it meanwhile.
        """
        return not listed.drops_by_policy and not any(self._nftables.rules(listed.family, _TABLE, listed.chain.name))


def _expressions(listed: ListedChain) -> bytes:
    """Returns the form of the accepting rule that all of the host's tools can read, save and load again.

    Old versions of iptables, such as 1.8.7, overlook the native test of the mark, and would save a rule that accepts
    everything. nft in turn can only print the match of iptables if iptables is installed.
    """
    is_iptables_chain = listed.family != NFPROTO_INET and listed.chain.name in (hook.name for hook in _HOOKS)
    if is_iptables_chain and _has_iptables():
        return accept_rule.iptables_expressions(limits.FIREWALL_MARK)
    return accept_rule.native_expressions(limits.FIREWALL_MARK)


def _has_iptables() -> bool:
    return any(os.access(f"{directory}/iptables", os.X_OK) for directory in (*os.get_exec_path(), "/usr/sbin", "/sbin"))
