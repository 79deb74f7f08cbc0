"""Validates a container's settings and compiles them into a plan, the form that the supervisor executes.

The agent or the builder fills in a `ContainerConfig` and passes it to `compile_config`.
"""

from orch_runtime.config.compiler import compile_config
from orch_runtime.config.container import ContainerConfig
from orch_runtime.config.defaults import CAPABILITIES_WITHOUT_NET_RAW, DEFAULT_CAPABILITIES, DEFAULT_MOUNTS
from orch_runtime.config.mounts import Mount

__all__ = [
    "CAPABILITIES_WITHOUT_NET_RAW",
    "DEFAULT_CAPABILITIES",
    "DEFAULT_MOUNTS",
    "ContainerConfig",
    "Mount",
    "compile_config",
]
