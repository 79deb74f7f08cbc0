"""The firewall rules of the node, of routers and of tasks, as pure functions that return text in nft's language.

Rules rarely change. Whatever comes and goes, such as ports, backends and peers, is an element of a set or map.

The text is run with root's rights, and nft would look up anything that resembles a host name. So these functions take
only numbers and packed addresses, never a string from a request.

The syntax must work with every libnftables from 1.0.2, which Ubuntu 22.04 has. Use no anonymous sets, such as
``{ tcp, udp }``: a repair copies only the named ones.
"""
