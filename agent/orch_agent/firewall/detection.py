"""Finds the firewalls that are active on this host.

It reads the kernel's chains, because an installed program, such as Ubuntu's ufw, is often not in use.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Final

from orch_agent.errors import FirewallCommandFailed
from orch_agent.firewall.programs import is_installed, run_command
from orch_agent.firewall.rules import Firewall, Firewalld, Iptables, NftTable, Ufw
from orch_agent.host.interfaces import default_route_address
from orch_network.addresses import IPV4, IPV6
from orch_network.host.features import addresses_by_link
from orch_network.host.firewall import default_drop_chains, has_legacy_filter
from orch_network.kernel.nftables import FAMILY_NAMES, Hook, ListedChain, Nftables

_HOOKS: Final = (Hook.INPUT, Hook.FORWARD, Hook.OUTPUT)
#: Chains that exist only while ufw is enabled, and while firewalld runs with its iptables backend.
_UFW_CHAINS: Final = frozenset(("ufw-user-input", "ufw6-user-input"))
_FIREWALLD_CHAIN: Final = "INPUT_ZONES"
_PROGRAMS: Final = {"ip": "iptables", "ip6": "ip6tables"}
#: Only such names of tables and chains are written into commands.
_PLAIN_NAME: Final = re.compile(r"[\w.-]+", re.ASCII)

type _Chains = Mapping[Hook, tuple[str, ...]]


def detect_firewalls(*, uses_mark: bool, data_path_address: str = "") -> list[Firewall]:
    """Returns the host's firewalls that keep out traffic which a node needs. Blocks, so use a thread.

    Args:
        uses_mark: whether the network process adds its rule for the mark, as it does unless ``--firewall=off`` is set.
        data_path_address: the address at which other nodes reach this one, if it is known.

    Raises:
        KernelError: the host's chains cannot be read.
    """
    found: dict[str, Firewall] = {}
    for firewall in (*_nftables_firewalls(uses_mark=uses_mark), *_legacy_firewalls()):
        found.setdefault(firewall.name, firewall)
    if "firewalld" in found:
        found["firewalld"] = _firewalld(_zones(data_path_address))
    if any(Hook.INPUT in firewall.chains for firewall in found.values()):
        return list(found.values())
    # On a host that does not filter incoming connections, published ports have the mark too.
    return [firewall for firewall in found.values() if not firewall.accepts_mark]


def _nftables_firewalls(*, uses_mark: bool) -> Iterator[Firewall]:
    tables: dict[tuple[str, str], dict[ListedChain, None]] = {}
    names: dict[tuple[str, str], set[str]] = {}
    for family in (IPV4, IPV6):
        with closing(Nftables(family)) as nftables:
            for listed in nftables.all_chains():
                names.setdefault((FAMILY_NAMES[listed.family], listed.table), set()).add(listed.chain.name)
            for listed in default_drop_chains(nftables, _HOOKS):
                tables.setdefault((FAMILY_NAMES[listed.family], listed.table), {})[listed] = None
    for (family_name, table), listed_chains in tables.items():
        chains = _by_hook(list(listed_chains))
        accepts_mark = uses_mark and table == "filter"
        program = _PROGRAMS.get(family_name, "") if table == "filter" else ""
        is_from_iptables = program and all(each == (hook.name,) for hook, each in chains.items())
        if table == "firewalld" or _FIREWALLD_CHAIN in names[family_name, table]:
            yield _firewalld({})
        elif not chains or not _PLAIN_NAME.fullmatch(table):
            continue
        elif _UFW_CHAINS & names[family_name, table]:
            yield Ufw("ufw", chains, accepts_mark)
        elif is_from_iptables and _reads_filter_table(program):
            yield Iptables(program, chains, accepts_mark, 6 if family_name == "ip6" else 4)
        else:
            yield NftTable(f"table {family_name} {table} of nftables", chains, accepts_mark, family_name, table)


def _reads_filter_table(program: str) -> bool:
    """Returns whether iptables is installed and understands its table, which it may not if nft has written rules."""
    try:
        run_command(f"{program} -w -S")
    except FirewallCommandFailed:
        return False
    return True


def _by_hook(listed_chains: list[ListedChain]) -> _Chains:
    """Returns the names of a table's chains that drop by default, by hook.

    A table that does not filter incoming connections usually belongs to a program such as libvirt, whose last rules
    guard only its own bridges. So only a drop policy counts there.
    """
    filters_incoming = any(listed.chain.hook == Hook.INPUT for listed in listed_chains)
    chains: dict[Hook, tuple[str, ...]] = {}
    for listed in listed_chains:
        is_dropping = filters_incoming or listed.drops_by_policy
        if is_dropping and listed.chain.hook is not None and _PLAIN_NAME.fullmatch(listed.chain.name):
            hook = Hook(listed.chain.hook)
            chains[hook] = (*chains.get(hook, ()), listed.chain.name)
    return chains


def _legacy_firewalls() -> Iterator[Firewall]:
    """Yields the firewalls that use legacy iptables, whose rules only its own program can read."""
    for family, version, program in ((IPV4, 4, "iptables"), (IPV6, 6, "ip6tables")):
        if not has_legacy_filter(family):
            continue
        name = f"{program}-legacy" if is_installed(f"{program}-legacy") else program
        listing = ""
        with suppress(FirewallCommandFailed):
            listing = run_command(f"{name} -w -S")
        own_chains = set(re.findall(r"^-N (\S+)", listing, re.MULTILINE))
        dropping = re.findall(r"^-(?:P (\w+) DROP|A (\w+) -j (?:DROP|REJECT)\b)", listing, re.MULTILINE)
        chains = {hook: (hook.name,) for hook in _HOOKS if any(hook.name in each for each in dropping)}
        if _FIREWALLD_CHAIN in own_chains:
            yield _firewalld({})
        elif chains and _UFW_CHAINS & own_chains:
            yield Ufw("ufw", chains, accepts_mark=False)
        elif chains:
            yield Iptables(name, chains, accepts_mark=False, ip_version=version)


def _firewalld(zones: Mapping[str, str]) -> Firewalld:
    return Firewalld("firewalld", {Hook.INPUT: ("filter_INPUT",)}, accepts_mark=False, zones=zones)


def _zones(data_path_address: str) -> dict[str, str]:
    """Returns firewalld's zones for `Firewalld.zones`, or none if it does not answer."""
    try:
        listing = run_command("firewall-cmd --get-active-zones")
    except FirewallCommandFailed:
        return {}
    links_by_zone = re.findall(r"^(\S+).*\n +interfaces: (.*)", listing, re.MULTILINE)
    addresses = addresses_by_link()
    zone_at = {
        address: zone for zone, links in links_by_zone for link in links.split() for address in addresses.get(link, ())
    }
    public = default_route_address()
    wanted = {"clients": public, "nodes": data_path_address or public}
    return {side: zone_at[address] for side, address in wanted.items() if address in zone_at}
