"""Bindings for namespaces, rtnetlink, nftables and conntrack, which hide the kernel's binary formats."""
