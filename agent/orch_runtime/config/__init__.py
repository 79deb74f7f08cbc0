"""OCI runtime configuration: secure defaults, and compilation of config.json into a validated plan."""

from orch_runtime.config.compiler import compile_config
from orch_runtime.config.defaults import (
    DEFAULT_CAPABILITIES,
    DEFAULT_DEVICE_RULES,
    DEFAULT_MASKED_PATHS,
    DEFAULT_MOUNTS,
    DEFAULT_READONLY_PATHS,
    DEFAULT_SYSCTLS,
    HOST_NETWORK_CAPABILITIES,
    default_config,
)

__all__ = [
    "DEFAULT_CAPABILITIES",
    "DEFAULT_DEVICE_RULES",
    "DEFAULT_MASKED_PATHS",
    "DEFAULT_MOUNTS",
    "DEFAULT_READONLY_PATHS",
    "DEFAULT_SYSCTLS",
    "HOST_NETWORK_CAPABILITIES",
    "compile_config",
    "default_config",
]
