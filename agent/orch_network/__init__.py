"""The network process, which turns a node's desired network state into kernel state.

- ``netd``: the entry point.
- ``protocol``: the operations and values that the agent sends, which ``fields`` and ``validation`` check.
- ``server``: the control socket, its operations and reconciliation.
- ``dns``: the DNS server that answers the queries of tasks.
- ``datapath``: routers, overlays, load balancing and task namespaces.
- ``host``: uplinks, published ports and the host's firewall.
- ``proxy``: the PROXY protocol relay, a separate process.
- ``kernel``: netlink and namespace bindings.
"""
