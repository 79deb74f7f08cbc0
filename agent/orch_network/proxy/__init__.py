"""The TCP proxy, which adds PROXY protocol headers and bridges IPv4 and IPv6 for published ports."""
