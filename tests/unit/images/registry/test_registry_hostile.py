"""Broken, busy and hostile registries cause clear errors and cannot exhaust time or memory."""

import gzip
import json
import random
import socket
import threading
from collections.abc import Callable, Iterator
from compression import zstd
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path

import pytest

from orch_images.errors import ArchiveRefused, LimitExceeded
from orch_images.limits import UnpackLimits
from orch_images.registry import pace, transport
from orch_images.registry import pull as pulling
from orch_images.registry.errors import NotInRegistry, RegistryBusy, RegistryError, RegistryUnreachable
from orch_images.registry.pace import BusyBackoff
from orch_images.registry.pull import pull
from orch_images.registry.settings import RegistrySettings, Settings
from orch_images.store import ImageStore
from support.images.archives import entry, tar
from support.images.registries import Content, FaultyRegistry, image

LAYERS = [tar(entry("noise", random.Random(7).randbytes(100_000)))]


@pytest.fixture(autouse=True)
def no_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hides the developer's credentials."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))


@pytest.fixture
def faulty() -> Iterator[FaultyRegistry]:
    with FaultyRegistry() as registry:
        registry.put("1", image(LAYERS))
        yield registry


def run_pull(store: ImageStore, name: str, settings: Settings | None = None) -> list[str]:
    """Pulls an image and returns the progress lines."""
    messages: list[str] = []
    pull(store, name, messages.append, settings or Settings())
    return messages


@pytest.mark.needs("root")
@pytest.mark.parametrize("status", [429, 502, 503, 504])
def test_busy_registry_is_retried(
    store: ImageStore, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    """The pull succeeds after three busy responses and reports each retry."""
    monkeypatch.setattr(pace, "_BUSY_FIRST_S", 0.001)
    faulty.status, faulty.refusals = status, 3
    assert sum("is busy" in line for line in run_pull(store, f"{faulty.host}/web:1")) == 3


def test_long_retry_after_fails_immediately(store: ImageStore, faulty: FaultyRegistry) -> None:
    """The error includes the requested delay. An invalid Retry-After header is ignored."""
    faulty.status, faulty.headers = 429, {"Retry-After": "3600"}
    with pytest.raises(RegistryBusy, match=r"is rate limiting .*wait 3600 s"):
        run_pull(store, f"{faulty.host}/web:1")
    assert len(faulty.seen) == 1
    later = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=900)
    delay_s = pace.retry_after_s(format_datetime(later, usegmt=True))
    assert (later - datetime.now(UTC)).total_seconds() <= delay_s <= 900
    for invalid in ("soon", "-1", "9" * 400, "Fri, 99 Feb 2030 00:00:00 GMT", ""):
        assert pace.retry_after_s(invalid) == 0


def test_backoff_is_limited() -> None:
    """Backoff honours Retry-After, otherwise grows, has a total limit, and can be interrupted."""
    reported: list[str] = []
    stop = threading.Event()
    backoff = BusyBackoff(3 * pace._BUSY_FIRST_S + 0.01, stop, reported.append)
    assert backoff.wait(RegistryBusy("", 0.01))
    stop.set()  # later waits return immediately
    assert not backoff.wait(RegistryBusy("", 0))
    assert [line.rpartition("in ")[2] for line in reported] == ["0.01 s", f"{2 * pace._BUSY_FIRST_S:g} s"]
    assert not backoff.wait(RegistryBusy("", 0)), "the delay exceeds the remaining limit"
    assert len(reported) == 2


@pytest.mark.parametrize(("status", "error"), [(200, LimitExceeded), (401, NotInRegistry), (307, RegistryError)])
def test_infinite_response_is_aborted(
    store: ImageStore, faulty: FaultyRegistry, status: int, error: type[Exception]
) -> None:
    """The client reads only a limited amount of a manifest, error or redirect response."""
    faulty.endless, faulty.headers = status, {"Location": "/v2/web/manifests/1"}
    faulty.status = status if status != 200 else 0
    with pytest.raises(error):
        run_pull(store, f"{faulty.host}/web:1")


def test_redirect_loop_of_a_token_server_ends(store: ImageStore, faulty: FaultyRegistry) -> None:
    """A token request follows a bounded number of redirects."""
    faulty.user, faulty.token_at = ("ann", "secret"), "/token/again"
    with pytest.raises(RegistryError, match="too many redirects"):
        run_pull(store, f"{faulty.host}/web:1")
    assert len(faulty.seen) == 11


@pytest.mark.parametrize("compress", [gzip.compress, zstd.compress])
def test_compression_bomb_is_rejected(
    store: ImageStore, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch, compress: Callable[[bytes], bytes]
) -> None:
    """The limit applies to the unpacked size, not the manifest's, and nothing is kept."""
    monkeypatch.setattr(pulling, "DEFAULT_UNPACK_LIMITS", UnpackLimits(unpacked_bytes=1 << 20))
    content = image([tar(entry("zeros", bytes(8 << 20)))], compress=compress)
    assert sum(len(raw) for raw in content.blobs.values()) < 20_000
    faulty.put("bomb", content)
    with pytest.raises(LimitExceeded):
        run_pull(store, f"{faulty.host}/web:bomb")
    assert store.list() == ()
    assert [path for name in ("layers", "staging") for path in (store.root / name).iterdir()] == []


def test_compressed_manifest_is_not_decoded(store: ImageStore, faulty: FaultyRegistry) -> None:
    """Unrequested compression is ignored, because a few bytes could expand to gigabytes."""
    content = image(LAYERS)
    faulty.put("1", Content(gzip.compress(content.manifest), content.media_type, content.blobs))
    with pytest.raises(ArchiveRefused, match="not JSON"):
        run_pull(store, f"{faulty.host}/web:1")


@pytest.mark.needs("root")
def test_corrupt_partial_download_is_restarted(store: ImageStore, faulty: FaultyRegistry) -> None:
    """A partial file that a power failure filled with zeros is downloaded again."""
    downloads = store.root / "downloads"
    downloads.mkdir()
    layer = json.loads(image(LAYERS).manifest)["layers"][0]["digest"]
    (downloads / f"{layer.removeprefix('sha256:')}.part").write_bytes(bytes(50_000))
    run_pull(store, f"{faulty.host}/web:1")
    assert list(downloads.iterdir()) == []


def test_connection_errors_are_explained(store: ImageStore, faulty: FaultyRegistry) -> None:
    """Plain HTTP, an unknown host and a closed port each produce specific advice."""
    messages = {
        f"https://{faulty.host}": r"uses plain HTTP .*\(insecure: true\)",
        "https://nowhere.invalid": r"cannot resolve nowhere.invalid: .*DNS",
        "https://127.0.0.1:1": r"127.0.0.1:1, Connection refused: check its address",
    }
    for mirror, message in messages.items():
        requested = Settings({"a.invalid": RegistrySettings(mirrors=(mirror,)), faulty.host: RegistrySettings()})
        with pytest.raises(RegistryUnreachable, match=message):
            run_pull(store, "a.invalid/web:1", requested)


def test_silent_registry_times_out(store: ImageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pull fails if the registry accepts the connection but never responds."""
    monkeypatch.setattr(transport, "READ_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        mirror = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(RegistryUnreachable, match="timed out"):
            run_pull(store, "a.invalid/web:1", Settings({"a.invalid": RegistrySettings(mirrors=(mirror,))}))
