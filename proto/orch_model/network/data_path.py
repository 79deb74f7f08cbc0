"""The UDP ports at which nodes take each other's traffic between tasks: one choice for the whole cluster."""

from __future__ import annotations

from orch_proto import defaults


def ports_between_nodes(port: int) -> tuple[int, int]:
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
