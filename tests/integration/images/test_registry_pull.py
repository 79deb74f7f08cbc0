"""Pulling images from a real registry and from a faulty one."""

import base64
import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from compression import zstd
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_agent.image_jobs.messages import ImageJob, Pull
from orch_images import manifests
from orch_images.errors import ArchiveRefused, DigestMismatch, DiskFull, ImageError, ImageNotFound
from orch_images.registry import download, pace
from orch_images.registry.errors import NotInRegistry, RegistryDenied, RegistryError, RegistryUnreachable
from orch_images.registry.pull import pull, remote_config, resolve
from orch_images.registry.settings import RegistrySettings, Settings
from orch_images.store import ImageStore
from orch_support import helper_protocol
from support.images.archives import OCI_INDEX, config_of, digest, directory_entry, entry, tar
from support.images.registries import (
    DOCKER_MANIFEST,
    Content,
    FaultyRegistry,
    RealRegistry,
    image,
    index,
    needs_registry,
    self_signed_certificate,
)

pytestmark = pytest.mark.needs("root")


NONE = Settings()


def layers(*, size_bytes: int = 200_000) -> list[bytes]:
    """Returns two layers, the second with content that does not compress."""
    noise = random.Random(7).randbytes(size_bytes)
    return [
        tar(directory_entry("etc"), entry("etc/name", b"first")),
        tar(entry("noise", noise), entry("etc/name", b"second")),
    ]


def run_pull(store: ImageStore, name: str, settings_: Settings = NONE) -> list[str]:
    """Pulls an image and returns the progress lines."""
    messages: list[str] = []
    pull(store, name, messages.append, settings_)
    return messages


def content_of(store: ImageStore, name: str, path: str) -> bytes:
    """Reads a file from an image's top layer."""
    return (Path(store.lower_dirs(store.resolve(name))[0]) / path).read_bytes()


def assert_no_partial_image(store: ImageStore) -> None:
    """Checks that a failed pull left nothing except resumable downloads."""
    assert store.list() == ()
    assert all((layer / "layer.json").is_file() for layer in (store.root / "layers").iterdir())
    assert not any((store.root / "staging").iterdir())


@pytest.fixture(autouse=True)
def no_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Returns the only credentials file in effect, which starts out missing."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    (tmp_path / "docker").mkdir()
    monkeypatch.setattr(download, "_PAUSE_FIRST_S", 0.001)
    monkeypatch.setattr(pace, "_BUSY_FIRST_S", pace.BUSY_WAIT_S + 1)
    return tmp_path / "docker" / "config.json"


@pytest.fixture
def faulty() -> Iterator[FaultyRegistry]:
    with FaultyRegistry() as registry:
        yield registry


# ---- a real registry --------------------------------------------------------------------------------


@needs_registry
def test_pull_by_tag_and_digest(store: ImageStore, tmp_path: Path) -> None:
    """Both references give the same image, nothing is downloaded twice, and the digest resolves locally."""
    with RealRegistry(tmp_path) as registry:
        run_push = registry.push("team/web", "1", image(layers(), kind=DOCKER_MANIFEST))
        name = f"{registry.host}/team/web"
        assert run_pull(store, f"{name}:1")[-1] == f"Status: Downloaded newer image for {name}:1"
        assert content_of(store, f"{name}:1", "etc/name") == b"second"
        assert resolve(f"{name}:1", NONE) == f"{name}@{run_push}"
        assert store.resolve(f"{name}@{run_push}").id == store.resolve(f"{name}:1").id
        assert run_pull(store, f"{name}:1")[-1] == f"Status: Image is up to date for {name}:1"
        other = ImageStore(tmp_path / "other", durable=False)
        run_pull(other, f"{name}@{run_push}")
        assert other.resolve(f"{name}@{run_push}").id == store.resolve(f"{name}:1").id
    assert store.remove(f"{name}:1", in_use=()).deleted_id, "the digest is removed with the last tag"


@needs_registry
def test_pull_selects_this_platform_from_an_index(store: ImageStore, tmp_path: Path) -> None:
    """The image is pinned by the index's digest, and zstd layers are supported."""
    with RealRegistry(tmp_path) as registry:
        content = image(layers(), compress=zstd.compress)
        registry.push("web", "ours", content)
        pinned = registry.push_manifest("web", "many", index(content), OCI_INDEX)
        run_pull(store, f"{registry.host}/web:many")
        assert store.resolve(f"{registry.host}/web@{pinned}").manifest_digest == digest(content.manifest)


@needs_registry
def test_exposed_ports_are_read_from_a_manifest_or_an_index(tmp_path: Path) -> None:
    """A route takes its port from an image that no node has yet."""
    with RealRegistry(tmp_path) as registry:
        content = image(raw := layers(), config=config_of(raw, ExposedPorts={"80/tcp": {}}))
        registry.push("web", "ours", content)
        registry.push_manifest("web", "many", index(content), OCI_INDEX)
        assert {remote_config(f"{registry.host}/web:{tag}").exposed_ports for tag in ("ours", "many")} == {("80/tcp",)}


@needs_registry
@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
def test_tls_uses_the_configured_ca(store: ImageStore, tmp_path: Path) -> None:
    """A registry with a private CA is trusted only if the settings specify that CA."""
    certificate, key = self_signed_certificate(tmp_path)
    with RealRegistry(tmp_path, (certificate, key)) as registry:
        registry.push("web", "1", image(layers()))
        # This name does not count as loopback, so the certificate is verified.
        mirror = Settings({"example.test": RegistrySettings(mirrors=(registry.url,))})
        host = registry.host
        with pytest.raises(RegistryUnreachable, match="does not trust"):
            run_pull(store, "example.test/web:1", Settings({**mirror.registries, host: RegistrySettings()}))
        assert_no_partial_image(store)
        trusted = Settings({**mirror.registries, host: RegistrySettings(ca=str(certificate))})
        run_pull(store, "example.test/web:1", trusted)
        insecure = Settings({**mirror.registries, host: RegistrySettings(insecure=True)})
        run_pull(ImageStore(tmp_path / "other", durable=False), "example.test/web:1", insecure)
    assert content_of(store, "example.test/web:1", "etc/name") == b"second"


# ---- failures ---------------------------------------------------------------------------------------


def test_interrupted_download_resumes(store: ImageStore, faulty: FaultyRegistry) -> None:
    """No byte is downloaded twice although every connection breaks after 50 kB."""
    content = image(layers())
    faulty.put("1", content)
    faulty.break_after = 50_000
    run_pull(store, f"{faulty.host}/web:1")
    assert content_of(store, f"{faulty.host}/web:1", "etc/name") == b"second"
    expected = sum(len(raw) for raw in content.blobs.values()) - len(config_of(content.layers))
    assert faulty.served_bytes - len(config_of(content.layers)) == expected
    assert not any((store.root / "downloads").iterdir())


def test_download_restarts_without_range_support(store: ImageStore, faulty: FaultyRegistry) -> None:
    """An interrupted download starts over, and completes once the connection is stable."""
    faulty.put("1", image(layers()))
    faulty.with_ranges, faulty.break_after = False, 50_000
    with pytest.raises(RegistryUnreachable, match="resume the download"):
        run_pull(store, f"{faulty.host}/web:1")
    assert_no_partial_image(store)
    faulty.break_after = 0
    run_pull(store, f"{faulty.host}/web:1")
    assert content_of(store, f"{faulty.host}/web:1", "etc/name") == b"second"


def test_digest_mismatch_is_rejected(tmp_path: Path, faulty: FaultyRegistry) -> None:
    """One changed byte in a layer, config or pinned manifest fails the pull, and nothing is kept."""
    content = image(layers())
    for name in [*content.blobs, digest(content.manifest)]:
        store = ImageStore(tmp_path / name, durable=False)
        faulty.put("1", content)
        if name in faulty.blobs:
            faulty.blobs[name] = bytes([faulty.blobs[name][0] ^ 1]) + faulty.blobs[name][1:]
        else:
            faulty.manifests[name] = (content.manifest + b" ", content.media_type)
        with pytest.raises(DigestMismatch):
            run_pull(store, f"{faulty.host}/web@{digest(content.manifest)}")
        assert_no_partial_image(store)
        assert not (store.root / "downloads" / f"{name.removeprefix('sha256:')}.part").exists()


@pytest.mark.parametrize("change", [-1, 1])
def test_size_mismatch_is_rejected(tmp_path: Path, faulty: FaultyRegistry, change: int) -> None:
    """A config or layer whose size is off by one is rejected immediately, even if its digest matches."""
    content = image(layers())
    document = json.loads(content.manifest)
    for part in (document["config"], document["layers"][1]):
        part["size"] += change
        store = ImageStore(tmp_path / part["digest"], durable=False)
        mismatched = Content(json.dumps(document).encode(), content.media_type, content.blobs)
        faulty.put("1", mismatched)
        with pytest.raises(ImageError, match=r"size|more than|manifest says"):
            run_pull(store, f"{faulty.host}/web:1")
        assert_no_partial_image(store)
        part["size"] -= change


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"manifests": []}, "both a manifest and an index"),
        ({"config": {"mediaType": "application/vnd.cncf.helm.config.v1+json"}}, "is not an image"),
        ({"layers": {"mediaType": "application/vnd.oci.image.layer.v1.tar+gzip+encrypted"}}, "does not unpack"),
        ({"layers": {"mediaType": "application/vnd.in-toto+json"}}, "does not unpack"),
    ],
)
def test_non_images_are_rejected(
    store: ImageStore, faulty: FaultyRegistry, change: dict[str, Any], message: str
) -> None:
    """Ambiguous documents, artifacts and encrypted layers are rejected."""
    content = image(layers())
    document = json.loads(content.manifest)
    for key, value in change.items():
        if key == "layers":
            document["layers"][0] |= value
        else:
            document[key] = {**document[key], **value} if key in document else value
    faulty.put("1", Content(json.dumps(document).encode(), content.media_type, content.blobs))
    with pytest.raises(ArchiveRefused, match=message):
        run_pull(store, f"{faulty.host}/web:1")
    assert_no_partial_image(store)


def test_layer_urls_are_ignored(store: ImageStore, faulty: FaultyRegistry) -> None:
    """A layer's `urls` are never requested, because they could point into the node's network."""
    content = image(layers())
    document = json.loads(content.manifest)
    with FaultyRegistry() as other:
        other.blobs.update(content.blobs)
        for layer in document["layers"]:
            layer["urls"] = [f"http://{other.host}/v2/web/blobs/{layer['digest']}"]
        faulty.put("1", Content(json.dumps(document).encode(), content.media_type, content.blobs))
        run_pull(store, f"{faulty.host}/web:1")
        assert other.seen == []


def test_slow_download_is_aborted(store: ImageStore, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
    """A download below the minimum rate fails, and its partial file is kept."""
    monkeypatch.setattr(pace, "WINDOW_S", 0.5)
    monkeypatch.setattr(pace, "WINDOW_BYTES_MIN", 1 << 30)
    faulty.put("1", image(layers()))
    faulty.pause_s = 0.2
    with pytest.raises(RegistryUnreachable, match="bytes arrived in"):
        run_pull(store, f"{faulty.host}/web:1")
    assert_no_partial_image(store)
    assert any((store.root / "downloads").iterdir())


def test_disk_space_is_checked_before_download(
    store: ImageStore, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error says how much space is needed and how to free some."""
    monkeypatch.setattr(os, "statvfs", lambda _place: SmallDisk())
    faulty.put("1", image(layers()))
    with pytest.raises(DiskFull, match="orch image prune"):
        run_pull(store, f"{faulty.host}/web:1")
    assert not any("/blobs/" in path for path, _ in faulty.seen[2:])


class SmallDisk:
    """10 MB, nearly full."""

    f_frsize, f_blocks, f_bavail = 1, 10_000_000, 100_001


def test_foreign_platform_is_rejected(store: ImageStore, faulty: FaultyRegistry) -> None:
    """The error lists the image's platforms."""
    content = image(layers())
    faulty.put("1", content, index(content, "riscv64", "mips", ours=False), OCI_INDEX)
    with pytest.raises(ArchiveRefused, match="linux/riscv64, linux/mips"):
        run_pull(store, f"{faulty.host}/web:1")
    faulty.put("2", content, index(content, "riscv64", "mips"), OCI_INDEX)
    run_pull(store, f"{faulty.host}/web:2")


def test_diff_id_mismatch_is_rejected(store: ImageStore, faulty: FaultyRegistry) -> None:
    """A layer that matches the manifest but not the config's diff ID is rejected."""
    first, second = layers()
    faulty.put("1", image([first, second], config=config_of([second, first])))
    with pytest.raises(DigestMismatch):
        run_pull(store, f"{faulty.host}/web:1")
    assert_no_partial_image(store)


def test_pull_uses_the_nodes_credentials(store: ImageStore, faulty: FaultyRegistry, no_login: Path) -> None:
    """Correct credentials work. Missing or wrong ones cause an error with advice."""
    faulty.put("1", image(layers()))
    faulty.user = ("ann", "secret")
    name = f"{faulty.host}/web:1"
    with pytest.raises(NotInRegistry, match="requires a login"):
        run_pull(store, name)
    write_login(no_login, faulty.host, "ann:wrong")
    with pytest.raises(RegistryDenied, match="log in as a user who has access"):
        run_pull(store, name)
    write_login(no_login, faulty.host, "ann:secret")
    run_pull(store, name)
    assert content_of(store, name, "etc/name") == b"second"


def write_login(path: Path, host: str, pair: str) -> None:
    path.write_text(json.dumps({"auths": {host: {"auth": base64.b64encode(pair.encode()).decode()}}}))


def test_public_image_uses_an_anonymous_token(store: ImageStore, faulty: FaultyRegistry) -> None:
    """The client requests an anonymous token, as public registries require."""
    faulty.put("1", image(layers()))
    faulty.user, faulty.anonymous = ("ann", "secret"), True
    run_pull(store, f"{faulty.host}/web:1")


def test_redirect_drops_the_authorization_header(store: ImageStore, faulty: FaultyRegistry) -> None:
    """Blob requests that are redirected to another host carry no credentials."""
    content = image(layers())
    with FaultyRegistry() as other:
        other.blobs.update(content.blobs)
        faulty.put("1", content)
        faulty.user, faulty.anonymous, faulty.blobs_at = ("ann", "secret"), True, other.host
        run_pull(store, f"{faulty.host}/web:1", faulty.trusted)
        assert other.seen
        assert all("Authorization" not in headers for _, headers in other.seen)


def test_redirect_target_cannot_request_credentials(store: ImageStore, faulty: FaultyRegistry, no_login: Path) -> None:
    """The password is not sent to a token server named by a redirect target."""
    content = image(layers())
    with FaultyRegistry() as other:
        other.blobs.update(content.blobs)
        other.user = ("ann", "secret")
        faulty.put("1", content)
        faulty.user, faulty.blobs_at = ("ann", "secret"), other.host
        write_login(no_login, faulty.host, "ann:secret")
        with pytest.raises(RegistryDenied):
            run_pull(store, f"{faulty.host}/web:1", faulty.trusted)
        assert other.seen
        assert not any("account=" in path or "Authorization" in headers for path, headers in other.seen)


def test_mirrors_are_tried_first(store: ImageStore, faulty: FaultyRegistry) -> None:
    """A mirror that has the image is enough. Otherwise the pull falls back to the registry."""
    faulty.put("1", image(layers()))
    with FaultyRegistry() as broken:
        broken.status = 500
        mirrors = Settings({faulty.host: RegistrySettings(mirrors=(f"http://{broken.host}", "http://127.0.0.1:1"))})
        run_pull(store, f"{faulty.host}/web:1", mirrors)
        assert broken.seen
        only = Settings({"nowhere.invalid": RegistrySettings(mirrors=(f"http://{faulty.host}",))})
        run_pull(store, "nowhere.invalid/web:1", only)


def test_pull_errors_are_distinct(store: ImageStore, faulty: FaultyRegistry) -> None:
    """A missing tag, a busy registry and an unreachable registry produce different messages."""
    with pytest.raises(NotInRegistry, match=r"no such image: .*web:9 \(manifest unknown\)"):
        run_pull(store, f"{faulty.host}/web:9")
    faulty.status = 429
    with pytest.raises(RegistryError, match="is rate limiting"):
        run_pull(store, f"{faulty.host}/web:9")
    with pytest.raises(RegistryUnreachable, match=r"check its address"):
        run_pull(store, "127.0.0.1:1/web:9")
    with pytest.raises(ImageNotFound):
        store.resolve(f"{faulty.host}/web:9")


WORKER_SCRIPT = """
import socket
from orch_agent.image_jobs import process
process.main(process.AgentChannel(socket.socket(fileno=0)))
"""


@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGINT])
@pytest.mark.long
def test_killed_pull_resumes(tmp_path: Path, faulty: FaultyRegistry, stop: signal.Signals) -> None:
    """After a pull is killed at any of five points, the next one resumes and completes."""
    store = ImageStore(tmp_path / "images", durable=False)
    content = image(layers(size_bytes=800_000))
    faulty.put("1", content)
    name = f"{faulty.host}/web:1"
    rng = random.Random(3)
    for _ in range(5):
        faulty.pause_s = 0.004
        command = [sys.executable, "-c", WORKER_SCRIPT]
        ours, theirs = socket.socketpair()
        with subprocess.Popen(command, stdin=theirs) as worker, ours, ours.makefile("rb") as events:
            theirs.close()
            ours.sendall(helper_protocol.encode(ImageJob(str(store.root), Pull(name))))
            assert b"ProgressText" in events.readline()  # the pull has started
            time.sleep(rng.uniform(0, 0.15))
            worker.send_signal(stop)
            events.read()
        for seen in store.list():
            assert content_of(store, seen.id, "etc/name") == b"second"
    faulty.pause_s = 0
    run_pull(store, name)
    assert content_of(store, name, "etc/name") == b"second"
    assert not any((store.root / "downloads").iterdir())
    assert not any((store.root / "staging").iterdir())


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
_KEYS = st.sampled_from(["mediaType", "config", "layers", "manifests", "digest", "size", "platform", "schemaVersion"])


def some_manifest() -> Content:
    return image([tar(entry("a", b"b"))])


@settings(max_examples=100, deadline=None)
@given(st.dictionaries(_KEYS, JSON), st.sampled_from(["", *manifests.MANIFEST_TYPES, *manifests.INDEX_TYPES]))
def test_any_manifest_is_parsed_or_rejected(change: dict[str, object], kind: str) -> None:
    """Any manifest is either parsed or rejected as malformed."""
    read_manifest(change, kind)


@pytest.mark.long
@pytest.mark.timeout(1800)
@settings(max_examples=100_000, deadline=None)
@given(st.dictionaries(_KEYS, JSON), st.sampled_from(["", *manifests.MANIFEST_TYPES, *manifests.INDEX_TYPES]))
def test_hundred_thousand_manifests(change: dict[str, object], kind: str) -> None:
    """Each of 100,000 random manifests is either parsed or rejected as malformed."""
    read_manifest(change, kind)


def read_manifest(change: dict[str, object], kind: str) -> None:
    for document in (change, {**json.loads(some_manifest().manifest), **change}):
        with suppress(ImageError):
            found = manifests.read(json.dumps(document).encode(), kind)
            assert isinstance(found, manifests.Manifest | manifests.ImageIndex)
