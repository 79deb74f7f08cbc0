"""Pushing images to a real registry."""

from pathlib import Path

import pytest

from orch_images import reference
from orch_images.errors import ImageNotFound, InvalidReference
from orch_images.model import ConfigDocument, ImageConfig, write_config
from orch_images.registry.errors import RegistryDenied, RegistryUnreachable
from orch_images.registry.meter import Phase, Transfer
from orch_images.registry.pull import pull
from orch_images.registry.push import push
from orch_images.registry.settings import Settings
from orch_images.store import ImageStore
from support.images.archives import ARCHITECTURE, directory_entry, docker_save, entry, tar
from support.images.registries import FaultyRegistry, RealRegistry, image, needs_registry

pytestmark = pytest.mark.needs("root")


NONE = Settings()


@pytest.fixture(autouse=True)
def no_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hides the developer's credentials."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))


def run_push(store: ImageStore, name: str) -> list[str]:
    """Pushes an image and returns the progress lines."""
    messages: list[str] = []
    push(store, name, messages.append, NONE)
    return messages


def create_local_image(store: ImageStore, name: str) -> str:
    """Creates an image with a locally packed layer, as a build does, and returns its ID."""
    stage = store.layers.stage()
    tree = stage / "tree"
    tree.mkdir()
    (tree / "file").write_bytes(b"content" * 50_000)
    layer = store.layers.adopt(tree, None)
    stage.rmdir()
    document = ConfigDocument(ImageConfig(architecture=ARCHITECTURE), (layer.diff_id,), (), "")
    with store.ingesting():
        return store.register(write_config(document), references=(reference.parse(name),)).id


@needs_registry
def test_local_image_round_trips(store: ImageStore, tmp_path: Path) -> None:
    """The pulled image has the same ID. Pushing it again, under any tag, compresses and uploads no layers."""
    with RealRegistry(tmp_path) as registry:
        name = f"{registry.host}/team/made:1"
        created = create_local_image(store, name)
        messages = run_push(store, name)
        assert any(line.endswith(": Pushed") for line in messages)
        again: list[str] = []
        transfers: list[Transfer] = []
        push(store, name, again.append, NONE, on_transfer=transfers.append)
        assert transfers == []
        assert any(line.endswith(": Layer already exists") for line in again)
        assert again[-1] == messages[-1], "the same bytes give the same digest"
        other = ImageStore(tmp_path / "other", durable=False)
        assert pull(other, name, lambda _text: None, NONE).id == created
        assert (Path(other.lower_dirs(other.resolve(name))[0]) / "file").read_bytes() == b"content" * 50_000


@needs_registry
def test_pulled_image_keeps_its_digest(store: ImageStore, tmp_path: Path) -> None:
    """Pushing under a new tag in the same repository reuses the original manifest."""
    with RealRegistry(tmp_path) as registry:
        content = image([tar(directory_entry("etc"), entry("etc/name", b"x", uname="someone"))])
        received = registry.push("web", "1", content)
        pull(store, f"{registry.host}/web:1", lambda _text: None, NONE)
        store.tag(f"{registry.host}/web:1", f"{registry.host}/web:2")
        assert received in run_push(store, f"{registry.host}/web:2")[-1]


@needs_registry
@pytest.mark.parametrize("same", [True, False])
def test_pulled_layer_is_mounted_or_copied(store: ImageStore, tmp_path: Path, *, same: bool) -> None:
    """The original blob is mounted within a registry and copied between registries."""
    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    with RealRegistry(tmp_path / "one") as item, RealRegistry(tmp_path / "two") as two:
        target = item if same else two
        content = image([tar(directory_entry("etc"), entry("etc/name", b"x", uname="someone"))])
        item.push("base", "1", content)
        pull(store, f"{item.host}/base:1", lambda _text: None, NONE)
        name = f"{target.host}/team/other:1"
        store.tag(f"{item.host}/base:1", name)
        messages = run_push(store, name)
        assert any(("Mounted from base" if same else "Copied from") in line for line in messages), messages
        other = ImageStore(tmp_path / "other", durable=False)
        assert pull(other, name, lambda _text: None, NONE).id == store.resolve(name).id


@needs_registry
def test_loaded_image_keeps_its_layers(store: ImageStore, tmp_path: Path) -> None:
    """An image from another tool round-trips, although its tar has user names that files cannot store."""
    store.load(_archive(tmp_path, [tar(directory_entry("etc"), entry("etc/name", b"x", uname="someone"))], "web:1"))
    with RealRegistry(tmp_path) as registry:
        name = f"{registry.host}/web:1"
        received = store.tag("web:1", name)
        run_push(store, name)
        other = ImageStore(tmp_path / "other", durable=False)
        assert pull(other, name, lambda _text: None, NONE).id == received.id


def _archive(tmp_path: Path, layers: list[bytes], name: str) -> Path:
    path = tmp_path / "web.tar"
    path.write_bytes(docker_save((layers, [name])))
    return path


def test_push_without_credentials_is_denied(store: ImageStore) -> None:
    """The error tells the user to log in."""
    with FaultyRegistry() as registry:
        registry.user = ("ann", "secret")
        create_local_image(store, f"{registry.host}/web:1")
        with pytest.raises(RegistryDenied, match="log in first"):
            run_push(store, f"{registry.host}/web:1")


def test_unreachable_registry_fails_before_packing(store: ImageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A wrong port is reported without waiting for compression."""

    def never(*_: object) -> None:
        pytest.fail("a layer was packed")

    create_local_image(store, "127.0.0.1:1/web:1")
    monkeypatch.setattr(store.layers, "write", never)
    with pytest.raises(RegistryUnreachable):
        run_push(store, "127.0.0.1:1/web:1")


def test_missing_image_and_digest_reference_are_rejected(store: ImageStore) -> None:
    """Both errors are reported before anything is uploaded."""
    with pytest.raises(ImageNotFound):
        run_push(store, "localhost:1/absent:1")
    with pytest.raises(InvalidReference, match="push a name with a tag"):
        run_push(store, f"localhost:1/web@sha256:{'0' * 64}")


@needs_registry
def test_push_and_pull_count_bytes(store: ImageStore, tmp_path: Path) -> None:
    """Both report the registry and end at the compressed size of the layer."""
    sent: list[Transfer] = []
    received: list[Transfer] = []
    with RealRegistry(tmp_path) as registry:
        name = f"{registry.host}/counted:1"
        create_local_image(store, name)
        push(store, name, lambda _text: None, NONE, on_transfer=sent.append)
        pull(ImageStore(tmp_path / "other", durable=False), name, lambda _text: None, NONE, on_transfer=received.append)
    size = sent[-1].total_bytes
    assert (sent[0].phase, sent[-1].phase, sent[-1].done_bytes) == (Phase.COMPRESSING, Phase.PUSHING, size)
    assert received[0] == Transfer(Phase.PULLING, registry.host, size, 0)
    assert received[-1] == Transfer(Phase.UNPACKING, registry.host, size, size)
