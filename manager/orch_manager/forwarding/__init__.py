"""Forwards API calls from followers to the leader.

`orch_rpc.method_access` says which manager serves each method, `leader` tracks the leader, and `forwarder` proxies
calls to it. `leader_check` stops a deposed leader from serving stale state. `interceptor` applies all this to incoming
calls.
"""
