"""Builds plans. The agent or the builder fills in a `ContainerConfig`, and `compile_config` checks all of it."""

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
