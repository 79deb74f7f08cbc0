"""Writes the shell commands that open ports in this host's firewall, for the messages about a closed port."""

from collections.abc import Iterable

from orch_agent.firewall.detection import detect_firewalls
from orch_agent.firewall.needs import port_rules
from orch_agent.firewall.ports import IncomingPort


def opening_commands(ports: Iterable[IncomingPort]) -> list[str]:
    """Returns the shell commands that open the ports, or none if the host has no firewall that orch knows.

    It blocks while it reads the host's firewall, so call it in a thread.

    Raises:
        KernelError: the host's nftables chains cannot be read.
    """
    return [rule.add for rule in port_rules(ports, detect_firewalls(uses_mark=False))]
