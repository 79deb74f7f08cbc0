"""The keys of the openings in a host's firewall, which the daemon and the CLI share. See `FirewallOpening`."""

from typing import Final

#: The outgoing and internal traffic of tasks. It needs rules only in a firewall that does not accept orch's mark.
TASKS: Final = "tasks"
#: The cluster ports, for the addresses of the nodes.
NODES: Final = "nodes"
#: The join port, while the node is a manager.
JOIN: Final = "join"
#: Ports 80 and 443.
ROUTES: Final = "routes"
