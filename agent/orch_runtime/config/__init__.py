"""OCI runtime configuration: secure defaults, and compilation of config.json into a validated plan.

Exports are loaded lazily because the OCI command needs only part of this package and must start quickly.
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.config.compiler import compile_config
    from orch_runtime.config.defaults import (
        DEFAULT_CAPABILITIES,
        DEFAULT_DEVICE_RULES,
        DEFAULT_MASKED_PATHS,
        DEFAULT_MOUNTS,
        DEFAULT_PIDS_LIMIT,
        DEFAULT_READONLY_PATHS,
        DEFAULT_SYSCTLS,
        default_config,
    )

__all__ = [
    "DEFAULT_CAPABILITIES",
    "DEFAULT_DEVICE_RULES",
    "DEFAULT_MASKED_PATHS",
    "DEFAULT_MOUNTS",
    "DEFAULT_PIDS_LIMIT",
    "DEFAULT_READONLY_PATHS",
    "DEFAULT_SYSCTLS",
    "compile_config",
    "default_config",
]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from orch_runtime.config import compiler, defaults  # noqa: PLC0415 -- start-up time

    return getattr(compiler if name == "compile_config" else defaults, name)
