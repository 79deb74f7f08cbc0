"""Writes accept rules in the languages of ufw, firewalld, iptables and nftables. Performs no I/O."""

import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final, override

import msgspec

from orch_agent.firewall.ports import ROUTE_PORTS
from orch_network import limits
from orch_network.addresses import IPV4, IPV6
from orch_network.datapath.rules.ruleset import cidr
from orch_network.datapath.uplink import UPLINK_POOLS
from orch_network.kernel.nftables import Hook

#: The host's links to its routers, as iptables, ufw and firewalld write them.
_UPLINKS: Final = f"{limits.UPLINK_PREFIX}+"
#: nftables refuses comments of more than 128 bytes.
_PURPOSE_LENGTH: Final = 100


@dataclass(frozen=True, slots=True)
class Traffic:
    """Packets that a firewall must accept, independently of its language. An empty field matches all packets."""

    hook: Hook
    #: Becomes the rule's comment, so it must be unique among orch's rules in the same chain.
    purpose: str
    #: "tcp", "udp" or "sctp" with `ports`, or "icmp" for the ICMP of the addresses' family.
    protocol: str = ""
    ports: range = range(0)
    source: str = ""
    destination: str = ""
    is_from_tasks: bool = False
    is_to_tasks: bool = False
    #: Match only the packets of connections that have already been accepted.
    is_established: bool = False

    @property
    def comment(self) -> str:
        """The comment that marks the rule as orch's. It has no character that is special to sed or to a firewall."""
        return "orch: " + re.sub(r"[^\w .:/-]", "_", self.purpose[-_PURPOSE_LENGTH:], flags=re.ASCII)

    @property
    def ip_version(self) -> int:
        """4 or 6 if the traffic has an address, and 0 if it can be of both versions."""
        address = self.source or self.destination
        return ip_address(address).version if address else 0

    def port_text(self, separator: str) -> str:
        """Formats the ports as a number, or as a range with the firewall's separator."""
        first, last = self.ports[0], self.ports[-1]
        return str(first) if first == last else f"{first}{separator}{last}"


class Rule(msgspec.Struct, frozen=True):
    """One rule of the host's firewall, as the shell commands that add, remove and find it."""

    add: str
    remove: str
    #: The command that lists the firewall's rules, and a regular expression that matches this rule in its output.
    listing: str
    pattern: str
    #: Whether the firewall itself restores the rule after a reload or a reboot.
    is_saved: bool


@dataclass(frozen=True, slots=True)
class Firewall:
    """A firewall of the host. Each subclass writes rules in one language."""

    name: str
    #: The names of the chains that drop whatever they do not accept, by hook.
    chains: Mapping[Hook, tuple[str, ...]]
    #: Whether it accepts the packets that the network process has marked, so that tasks and nodes need no rules.
    accepts_mark: bool

    def rules(self, traffic: Traffic) -> Iterator[Rule]:
        """Yields the rules that make this firewall accept the traffic. There are none if it would not drop it."""
        raise NotImplementedError

    def task_rules(self) -> Iterator[Rule]:
        """Yields the rules that let tasks connect out of the host, and let the host connect to its routers."""
        replies = Traffic(Hook.FORWARD, "replies to tasks", is_to_tasks=True, is_established=True)
        yield from self.rules(Traffic(Hook.FORWARD, "from tasks", is_from_tasks=True))
        yield from self.rules(replies)
        yield from self.rules(Traffic(Hook.OUTPUT, "to tasks", is_to_tasks=True))


@dataclass(frozen=True, slots=True)
class Ufw(Firewall):
    """ufw, which writes each rule for IPv4 and IPv6, and accepts ICMP and established connections by itself."""

    @override
    def rules(self, traffic: Traffic) -> Iterator[Rule]:
        """Yields the rule in the form in which `ufw show added` lists it."""
        if traffic.hook not in self.chains or traffic.protocol == "icmp" or traffic.is_established:
            return
        program = "ufw route" if traffic.hook is Hook.FORWARD else "ufw"
        match = self._match(traffic)
        # ufw deletes the rule only if it still has this comment.
        rule = f"allow {match} comment '{traffic.comment}'"
        # `ufw allow` would replace the administrator's rule for the same traffic, whatever its action.
        pattern = rf"^{program} (allow|limit|(?P<refusal>deny|reject))( log\S*)? {re.escape(match)}( comment .*)?$"
        yield Rule(f"{program} {rule}", f"{program} delete {rule}", "ufw show added", pattern, is_saved=True)

    @staticmethod
    def _match(traffic: Traffic) -> str:
        words = []
        if traffic.is_from_tasks:
            words.append(f"in on {_UPLINKS}")
        elif traffic.is_to_tasks:
            words.append(f"out on {_UPLINKS}")
        elif traffic.hook is Hook.OUTPUT:
            words.append("out")
        if traffic.source:
            words.append(f"from {traffic.source}")
        if traffic.ports and (words or traffic.destination):
            words.append(f"to {traffic.destination or 'any'} port {traffic.port_text(':')} proto {traffic.protocol}")
        elif traffic.ports:
            words.append(f"{traffic.port_text(':')}/{traffic.protocol}")
        return " ".join(words)


@dataclass(frozen=True, slots=True)
class Firewalld(Firewall):
    """firewalld, which accepts ICMP and forwarded ports by itself, and does not filter outgoing traffic."""

    #: The zones of the interfaces on which "clients" and "nodes" arrive. A missing entry means the default zone.
    zones: Mapping[str, str] = field(default_factory=dict)

    @override
    def rules(self, traffic: Traffic) -> Iterator[Rule]:
        """Yields a runtime rule and a permanent one, because a reload would discard other programs' runtime rules."""
        if traffic.hook is not Hook.INPUT or traffic.protocol == "icmp":
            return
        port = traffic.port_text("-")
        kind, value = "port", f"{port}/{traffic.protocol}"
        if traffic.ip_version:
            side = "source" if traffic.source else "destination"
            address = f'{side} address="{traffic.source or traffic.destination}"'
            kind = "rich-rule"
            service = f'port port="{port}" protocol="{traffic.protocol}"'
            value = f'rule family="ipv{traffic.ip_version}" {address} {service} accept'
        zone = self.zones.get("nodes" if traffic.source else "clients")
        runtime = f"firewall-cmd --zone={shlex.quote(zone)}" if zone else "firewall-cmd"
        for program in (runtime, f"{runtime} --permanent"):
            yield self._rule(program, kind, [value], is_saved=True)

    @override
    def task_rules(self) -> Iterator[Rule]:
        """Yields the runtime rules that put the links to the routers into the zone `trusted`.

        That zone forwards to all interfaces, even those in no zone, and a zone or policy of orch's own would need a
        reload. The zone would also open all of the host's ports to tasks, so the first rule limits them to the routes.
        """
        to_host: list[str] = []
        for version, family in ((4, IPV4), (6, IPV6)):
            tasks = f'family="ipv{version}" source address="{cidr(UPLINK_POOLS[family])}"'
            to_host += [f'rule {tasks} port port="{each.port}" protocol="tcp" accept' for each in ROUTE_PORTS]
            to_host.append(f'rule priority="32767" {tasks} reject')
        program = "firewall-cmd --zone=trusted"
        yield self._rule(program, "rich-rule", to_host, is_saved=False)
        yield self._rule(program, "interface", [_UPLINKS], is_saved=False)

    @staticmethod
    def _rule(program: str, kind: str, values: list[str], *, is_saved: bool) -> Rule:
        def command(verb: str) -> str:
            return " ".join([program, *(f"--{verb}-{kind}={shlex.quote(value)}" for value in values)])

        pattern = rf"(?<!\S){re.escape(values[-1])}(?!\S)"
        return Rule(command("add"), command("remove"), f"{program} --list-all", pattern, is_saved)


@dataclass(frozen=True, slots=True)
class Iptables(Firewall):
    """The table `filter` of one IP version. `name` is the program that changes it, such as "ip6tables"."""

    ip_version: int = 4

    @override
    def rules(self, traffic: Traffic) -> Iterator[Rule]:
        """Yields a rule for the top of the chain, because a chain may end with a rule that rejects everything."""
        # Oracle Cloud's chain OUTPUT accepts by default, but rejects the link-local addresses of the routers.
        is_to_routers = traffic.hook is Hook.OUTPUT and traffic.is_to_tasks
        if traffic.ip_version not in (0, self.ip_version) or not (traffic.hook in self.chains or is_to_routers):
            return
        protocol = "ipv6-icmp" if (traffic.protocol, self.ip_version) == ("icmp", 6) else traffic.protocol
        options = {
            "-i": _UPLINKS if traffic.is_from_tasks else "",
            "-o": _UPLINKS if traffic.is_to_tasks else "",
            "-s": traffic.source,
            "-d": traffic.destination,
            "-p": protocol,
            "--dport": traffic.port_text(":") if traffic.ports else "",
            "-m conntrack --ctstate": "ESTABLISHED,RELATED" if traffic.is_established else "",
        }
        match = " ".join(f"{option} {value}" for option, value in options.items() if value)
        rule = f"{traffic.hook.name} {match} -m comment --comment '{traffic.comment}' -j ACCEPT"
        pattern = rf'^-A {traffic.hook.name} .*"{re.escape(traffic.comment)}"'
        program = f"{self.name} -w"
        yield Rule(f"{program} -I {rule}", f"{program} -D {rule}", f"{program} -S", pattern, is_saved=False)


@dataclass(frozen=True, slots=True)
class NftTable(Firewall):
    """A table of nftables that no other program manages."""

    #: "ip", "ip6" or "inet".
    family: str = "inet"
    table: str = "filter"

    @override
    def rules(self, traffic: Traffic) -> Iterator[Rule]:
        """Yields a rule for the top of each chain that would drop the traffic."""
        ip = {0: self.family, 4: "ip", 6: "ip6"}[traffic.ip_version]
        if self.family not in (ip, "inet"):
            return
        comment = f'comment "{traffic.comment}"'
        for name in self.chains.get(traffic.hook, ()):
            chain = f"{self.family} {self.table} {name}"
            add = f"nft 'insert rule {chain} {self._match(traffic, ip)} accept {comment}'"
            # nft deletes a rule only by its handle.
            deletions = f"sed -n 's|.*{comment} # handle |delete rule {chain} handle |p'"
            remove = f"nft -a list chain {chain} | {deletions} | nft -f -"
            yield Rule(add, remove, f"nft list chain {chain}", re.escape(comment), is_saved=False)

    @staticmethod
    def _match(traffic: Traffic, ip: str) -> str:
        uplinks = f'"{limits.UPLINK_PREFIX}*"'
        icmp = "58" if ip == "ip6" else "1"
        conditions = {
            "iifname": uplinks if traffic.is_from_tasks else "",
            "oifname": uplinks if traffic.is_to_tasks else "",
            f"{ip} saddr": traffic.source,
            f"{ip} daddr": traffic.destination,
            "meta l4proto": icmp if traffic.protocol == "icmp" else "",
            f"{traffic.protocol} dport": traffic.port_text("-") if traffic.ports else "",
            "ct state": "established,related" if traffic.is_established else "",
        }
        return " ".join(f"{key} {value}" for key, value in conditions.items() if value)
