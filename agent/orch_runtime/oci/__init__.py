"""A daemonless OCI runtime that runs bundles for other container engines.

It shares `child`, `cgroups` and `config` with the supervisor.
"""

#: The newest supported version of the OCI runtime specification.
SPEC_VERSION = "1.3.0"
