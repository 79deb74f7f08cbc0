"""The handles for secrets and configs."""

from __future__ import annotations

from orch._objects import Objects
from orch_proto.objects_pb2 import Config, Secret


class Secrets(Objects[Secret]):
    """Secrets. Their data can be written but never read."""

    _type = Secret


class Configs(Objects[Config]):
    """Configs: files for tasks that are not secret."""

    _type = Config
