"""Writes the shell commands that open ports in this host's firewall."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing

from orch_agent.firewall.ports import IncomingPort
from orch_network import limits
from orch_network.kernel.nftables import Nftables


def opening_commands(ports: Iterable[IncomingPort]) -> list[str]:
    """Returns the shell commands that open the ports, or none if the host has no firewall that orch knows.

    It blocks while it reads the host's firewall, so call it in a thread.

    Raises:
        KernelError: the host's nftables chains cannot be read.
    """
    with closing(Nftables()) as nftables:
        chains = nftables.all_chains()
    if not any(listed.chain.name == "ufw-user-input" for listed in chains):
        return []
    commands = []
    for port in ports:
        commands.append(f"ufw allow {port.port}/{port.protocol}")
        if port.is_forwarded:
            commands.append(
                f"ufw route allow out on {limits.UPLINK_PREFIX}+ to any port {port.port} proto {port.protocol}"
            )
    return commands
