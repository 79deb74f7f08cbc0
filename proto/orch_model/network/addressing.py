"""Address families, and the UDP ports that carry task traffic between nodes."""

from __future__ import annotations

from collections.abc import Iterable

from orch_proto import defaults


def data_path_ports(port: int) -> tuple[int, int]:
    """The port for plain traffic (VXLAN), and the next one for encrypted (WireGuard). 0 stands for the default."""
    plain = port or defaults.DATA_PATH_PORT
    return plain, plain + 1


def port_problem(port: int) -> str:
    """Why a data-path port cannot be chosen; empty when it can. 0 stands for the default."""
    first, last = defaults.DATA_PATH_PORT_FIRST, defaults.DATA_PATH_PORT_LAST
    if port and not first <= port <= last:
        return f"the data-path port is {port}: {first} to {last} are possible"
    first, last = defaults.DYNAMIC_PORT_FIRST, defaults.DYNAMIC_PORT_LAST
    if first <= port + 1 and port <= last:
        return f"the data-path port is {port}: {first} to {last} are given to services that name no port of their own"
    return ""


def by_family(addresses: Iterable[str]) -> tuple[str, str]:
    """The first IPv4 and the first IPv6 address, without prefix length; empty for what there is not."""
    found = {False: "", True: ""}
    for address in addresses:
        bare = address.partition("/")[0]
        found[":" in bare] = found[":" in bare] or bare
    return found[False], found[True]
