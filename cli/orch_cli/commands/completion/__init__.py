"""``orch completion``: shell completion scripts, and the names that they offer."""

from typing import Final

CLUSTER_KINDS: Final = (
    "config",
    "container",
    "network",
    "node",
    "secret",
    "service",
    "stack",
    "task",
    "team",
    "user",
    "volume",
)
#: The kinds of objects whose names the shell can complete.
KINDS: Final = (*CLUSTER_KINDS, "context")
