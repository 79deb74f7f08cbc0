"""The port proxy, a separate process that relays the published TCP ports which the kernel cannot forward.

It adds PROXY protocol headers, and bridges between IPv4 and IPv6.
"""
