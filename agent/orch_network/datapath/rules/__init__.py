"""The firewall rules of the node, of routers and of tasks, as pure functions that return text in nft's language.

Rules rarely change. Everything that changes often, such as ports, backends and peers, is an element of a set or map.

The text is run as root, and nft would resolve anything that resembles a host name. To rule out injection, these
functions take only numbers and packed addresses, never a string from a request.

The syntax must work with every libnftables from 1.0.2. Do not use anonymous sets, such as ``{ tcp, udp }``, because a
repair copies only named sets.
"""
