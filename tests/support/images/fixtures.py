"""Fixtures for the tests of images and registries."""

import socket
from pathlib import Path
from typing import Any

import pytest

from orch_images.registry.settings import is_loopback
from orch_images.store import ImageStore

_LOOPBACK_SPELLINGS = ("::1", "::ffff:127.0.0.1", "127.1", "2130706433", "0.0.0.0")


@pytest.fixture(autouse=True)
def without_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps test traffic away from the developer's proxy."""
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.fixture(autouse=True)
def loopback_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes every host except loopback fail to resolve, so that no query or connection leaves the machine."""
    getaddrinfo = socket.getaddrinfo

    def resolve(host: str, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("flags") == socket.AI_NUMERICHOST or host in _LOOPBACK_SPELLINGS:
            return getaddrinfo(host, *args, **kwargs)
        if not is_loopback(host):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return getaddrinfo("127.0.0.1" if host == "localhost" else host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    """An empty store that does not sync to disk."""
    return ImageStore(tmp_path / "images", durable=False)
