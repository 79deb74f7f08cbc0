"""The anonymous volumes that containers leave behind count towards a quota."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.mounts import build_mounts
from orch_agent.volumes.store import VolumeStore
from orch_model.templates.placeholders import NodeFacts
from orch_proto import defaults
from orch_proto.objects_pb2 import Task


def test_a_quota_limits_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the limit, existing containers still start, and so do those of other teams. A removal makes room."""
    monkeypatch.setattr(defaults, "QUOTA_VOLUME_COPIES", 2)
    volumes = VolumeStore(tmp_path)
    image: Any = SimpleNamespace(config=SimpleNamespace(volumes=["/data"]))

    def start(number: int, team: str) -> None:
        task = Task(id="t", service_id=f"{number:025}", team=team)
        task.spec.standalone.SetInParent()
        build_mounts(task, image, (), node=NodeFacts("n", "one"), volumes=volumes, mounted={}, binds={}, has_quota=True)

    start(1, "shop")
    start(2, "shop")
    with pytest.raises(TaskFailure, match="the quota of team shop allows no further anonymous volumes"):
        start(3, "shop")
    start(2, "shop")
    start(4, "shopping")
    volumes.remove(volumes.list()[0].name)
    start(3, "shop")
