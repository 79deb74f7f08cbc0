"""The data path, which sets up the kernel to carry the packets of tasks.

It covers routers (one network namespace for each network on a node), VXLAN overlays, load balancing and the tasks' own
namespaces.
"""
