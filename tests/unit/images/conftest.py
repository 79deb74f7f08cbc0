from pathlib import Path

import pytest

from orch_images.store import ImageStore


@pytest.fixture(autouse=True)
def without_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps test traffic away from the developer's proxy."""
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    """An empty store that does not sync to disk."""
    return ImageStore(tmp_path / "images", durable=False)
