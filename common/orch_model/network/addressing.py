"""Address families, and the UDP ports that carry task traffic between nodes."""

from collections.abc import Iterable

from orch_proto import defaults


def data_path_ports(port: int) -> tuple[int, int]:
    """Returns the cluster's (VXLAN port, WireGuard port) for a data-path port setting.

    WireGuard uses the port after the VXLAN port. A `port` of 0 selects the default.
    """
    plain = port or defaults.DATA_PATH_PORT
    return plain, plain + 1


def port_problem(port: int) -> str:
    """Returns why a data-path port is invalid, or an empty string. 0 selects the default."""
    first, last = defaults.DATA_PATH_PORT_FIRST, defaults.DATA_PATH_PORT_LAST
    if port and not first <= port <= last:
        return f"the data-path port is {port}: it must be in the range {first} to {last}"
    first, last = defaults.DYNAMIC_PORT_FIRST, defaults.DYNAMIC_PORT_LAST
    if first <= port + 1 and port <= last:  # WireGuard takes the next port.
        return f"the data-path port is {port}: {first} to {last} are reserved for dynamic published ports"
    return ""


def by_family(addresses: Iterable[str]) -> tuple[str, str]:
    """Returns the first IPv4 and the first IPv6 address without their prefix lengths. Either may be empty."""
    ipv4 = ipv6 = ""
    for address in addresses:
        bare = address.partition("/")[0]
        if ":" in bare:
            ipv6 = ipv6 or bare
        else:
            ipv4 = ipv4 or bare
    return ipv4, ipv6
