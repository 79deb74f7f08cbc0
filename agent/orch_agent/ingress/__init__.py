"""Serves this node's routes by running and configuring HAProxy, which is also called the proxy.

`service` has the main loop, `driver` updates the running HAProxy, and `config` has its fixed configuration.
"""
