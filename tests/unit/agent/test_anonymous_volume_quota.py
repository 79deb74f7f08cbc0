"""The anonymous volumes that containers leave behind count towards a quota."""

from __future__ import annotations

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
from orch_proto.specs_pb2 import Quota


def test_a_quota_limits_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the limit, existing containers still start, and so do those of other prefixes. A removal makes room."""
    monkeypatch.setattr(defaults, "QUOTA_VOLUME_COPIES", 2)
    volumes, quotas = VolumeStore(tmp_path), [Quota(prefix="shop"), Quota(prefix="shopping")]
    image: Any = SimpleNamespace(config=SimpleNamespace(volumes=["/data"]))

    def start(number: int, name: str) -> None:
        task = Task(id="t", service_id=f"{number:025}", owner_name=name)
        task.spec.standalone.SetInParent()
        build_mounts(task, image, (), node=NodeFacts("n", "one"), volumes=volumes, mounted={}, binds={}, quotas=quotas)

    start(1, "shop-a")
    start(2, "shop-b")
    with pytest.raises(TaskFailure, match=r"the quota for shop\* allows no further anonymous volumes"):
        start(3, "shop-c")
    start(2, "shop-b")
    start(4, "shopping")
    volumes.remove(volumes.list()[0].name)
    start(3, "shop-c")
