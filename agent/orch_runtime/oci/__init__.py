"""A daemonless OCI runtime that runs bundles for other container engines.

It shares `child`, `cgroups` and `config` with the supervisor.
"""
