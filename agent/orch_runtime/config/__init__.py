"""OCI runtime configuration: secure defaults, and compilation of config.json into a validated plan."""

from orch_runtime.config.compiler import compile_config
from orch_runtime.config.defaults import (
    CAPABILITIES_WITHOUT_NET_RAW,
    DEFAULT_CAPABILITIES,
    DEFAULT_DEVICE_RULES,
    DEFAULT_MASKED_PATHS,
    DEFAULT_MOUNTS,
    DEFAULT_READONLY_PATHS,
    DEFAULT_SYSCTLS,
    default_config,
)

__all__ = [
    "CAPABILITIES_WITHOUT_NET_RAW",
    "DEFAULT_CAPABILITIES",
    "DEFAULT_DEVICE_RULES",
    "DEFAULT_MASKED_PATHS",
    "DEFAULT_MOUNTS",
    "DEFAULT_READONLY_PATHS",
    "DEFAULT_SYSCTLS",
    "compile_config",
    "default_config",
]
