"""Rules of rolling updates that the manager and the command line share."""

from __future__ import annotations

from orch_proto import defaults
from orch_proto.types_pb2 import UpdateConfig


def monitor_ms(config: UpdateConfig) -> int:
    """Returns how long a new task is monitored for failure (Compose: ``update_config.monitor``), in milliseconds."""
    return config.monitor_ms if config.HasField("monitor_ms") else defaults.UPDATE_MONITOR_MS
