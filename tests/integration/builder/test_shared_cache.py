"""A shared cache and the pushes of a build, with a real registry, and with one that is damaged or stalls."""

import json
import os
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import urllib3

from orch_builder.containers.runner import Output, StepCommand
from orch_builder.inputs.request import BuildRequest
from orch_builder.steps.publisher import Publisher
from orch_images.errors import NotPermitted
from orch_images.layers.merged import MergedTree
from orch_images.manifests import ACCEPT, OCI_INDEX, OCI_MANIFEST
from orch_images.registry.client import RegistryClient
from orch_images.registry.credentials import Credentials, Login
from orch_images.registry.errors import RegistryError, RegistryUnreachable
from orch_images.registry.pull import pull
from orch_images.registry.push import Pusher, push_target
from orch_images.store import ImageStore
from orch_model.access.image_scope import ImageScope
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_proto import defaults
from support.building import DirectoryBuilder
from support.cluster.playground_driver import wait_for
from support.images.archives import digest
from support.images.registries import FaultyRegistry, RealRegistry, needs_registry

pytestmark = [needs_registry, pytest.mark.needs("root"), pytest.mark.slow]
DOCKERFILE = "FROM scratch AS make\nCOPY a /\nCOPY b /\nFROM scratch\nCOPY --from=make /b /made\n"
STEPS = 3


class NoRunner:
    """The Dockerfile has no RUN."""

    def run(self, command: StepCommand, output: Output) -> int:
        raise AssertionError(f"{command} was run, {output} waits")


class Node:
    """An empty store with a copy of the context."""

    def __init__(self, directory: Path, team: str = "") -> None:
        self.context = directory / "context"
        self.context.mkdir(parents=True)
        for name, text in {"Dockerfile": DOCKERFILE, "a": "A", "b": "B"}.items():
            (self.context / name).write_text(text)
            os.utime(self.context / name, (1, 1))
        self.store = ImageStore(directory / "images", durable=False, scope=ImageScope(team))
        self.events: list[BuildEvent] = []
        self.login: Login | None = None

    def build(self, *cache_from: str, may_push: bool = True, **fields: Any) -> Any:
        """Builds with the fields of a request, checks the image, and returns what was pushed."""
        self.events.clear()
        request = BuildRequest(**fields)
        permitted = (*request.push, *request.cache_to) if may_push else ()
        publisher = Publisher(self.store, request, permitted, lambda _name: self.login)
        self.image = DirectoryBuilder(self.store, NoRunner()).build_directory(
            self.context,
            cache_from=cache_from,
            platform=request.platform,
            publisher=publisher,
            progress=self.events.append,
        )
        made = MergedTree(self.store.lower_dirs(self.image)).lookup("/made")
        assert made is not None
        assert Path(made.source).read_text() == (self.context / "b").read_text()
        self.store.collect_garbage()
        return publisher.result

    @property
    def cached(self) -> int:
        return [event.kind for event in self.events].count(BuildEventKind.CACHED)

    @property
    def warnings(self) -> list[str]:
        return [event.text for event in self.events if event.kind is BuildEventKind.WARNING]


@pytest.fixture(autouse=True)
def without_system_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each client would load them, which takes most of a test's time."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Holds the registry's data."""
    return tmp_path_factory.mktemp("registry")


@pytest.fixture(scope="module")
def registry(directory: Path) -> Iterator[RealRegistry]:
    """A registry with the cache of the Dockerfile as cache:1."""
    with RealRegistry(directory) as server:
        node = Node(directory / "first")
        node.build(cache_to=(f"{server.host}/cache:1",))
        assert not node.warnings
        yield server


def fetch(registry: RealRegistry, path: str) -> bytes:
    """Returns a manifest or a blob, or nothing if the registry lacks it."""
    with urllib3.PoolManager() as pool:
        response = pool.request("GET", f"{registry.url}/v2/{path}", headers={"Accept": ACCEPT})
    return response.data if response.status == 200 else b""


class CacheCopy(FaultyRegistry):
    """A copy of cache:1 that a test can damage."""

    def __init__(self, registry: RealRegistry) -> None:
        super().__init__()
        self.name = f"{self.host}/cache:1"
        index = fetch(registry, "cache/manifests/1")
        self.manifests["1"] = index, OCI_INDEX
        self.stages: list[Any] = []
        for entry in json.loads(index)["manifests"]:
            raw = fetch(registry, f"cache/manifests/{entry['digest']}")
            self.manifests[entry["digest"]] = raw, OCI_MANIFEST
            self.stages.append(json.loads(raw))
            for blob in (self.stages[-1]["config"], *self.stages[-1]["layers"]):
                self.blobs[blob["digest"]] = fetch(registry, f"cache/blobs/{blob['digest']}")
        self.layers = [layer["digest"] for stage in self.stages for layer in stage["layers"]]

    def requested_layers(self) -> list[str]:
        return [name for path, _ in self.seen if (name := path.rpartition("/")[2]) in self.layers]

    def replace_with(self, document: dict[str, Any], config: dict[str, Any] | None = None) -> None:
        """Puts another manifest or index under the tag, optionally with another config."""
        if config:
            raw = json.dumps(config).encode()
            self.blobs[digest(raw)] = raw
            document = {**document, "config": {**document["config"], "digest": digest(raw), "size": len(raw)}}
        self.manifests["1"] = json.dumps(document).encode(), document["mediaType"]

    def config(self, stage: int) -> Any:
        return json.loads(self.blobs[self.stages[stage]["config"]["digest"]])


@pytest.fixture
def copy(registry: RealRegistry) -> Iterator[CacheCopy]:
    """The running copy."""
    with CacheCopy(registry) as server:
        yield server


def test_an_empty_node_runs_no_step_again(copy: CacheCopy, tmp_path: Path) -> None:
    """Every stage comes from the cache. Its layers are downloaded once, and serve no build without --cache-from."""
    node = Node(tmp_path)
    for _ in range(2):
        node.build(copy.name)
        assert (node.cached, node.warnings) == (STEPS, [])
    assert sorted(copy.requested_layers()) == sorted(copy.layers)
    node.build()
    assert node.cached == 0


def test_only_the_layers_of_matching_steps_are_downloaded(copy: CacheCopy, tmp_path: Path) -> None:
    """A changed file leaves the later layers in the registry."""
    node = Node(tmp_path)
    (node.context / "b").write_text("changed")
    node.build(copy.name)
    assert (node.cached, len(copy.requested_layers())) == (1, 1)


def test_a_local_tag_does_not_hide_the_registry(registry: RealRegistry, tmp_path: Path) -> None:
    """A cache is read again even if the node has pulled its name, which gives the target stage alone."""
    node, name = Node(tmp_path), f"{registry.host}/cache:1"
    assert len(pull(node.store, name, lambda _line: None).diff_ids) == 1
    node.build(name)
    assert node.cached == STEPS


def _bad_layers(copy: CacheCopy) -> None:
    copy.blobs.update({name: bytes(len(copy.blobs[name])) for name in copy.layers})


def _missing_layers(copy: CacheCopy) -> None:
    serve = copy.serve

    def without_layers(handler: Any) -> None:
        handler.path = "/none" if handler.path.endswith(tuple(copy.layers)) else handler.path
        serve(handler)

    copy.serve = without_layers  # type: ignore[method-assign]


def _swapped_layers(copy: CacheCopy) -> None:
    copy.replace_with({**copy.stages[1], "layers": copy.stages[1]["layers"][::-1]})


def _buildkit_index(copy: CacheCopy) -> None:
    config = {**copy.stages[0]["config"], "mediaType": "application/vnd.buildkit.cacheconfig.v0"}
    copy.replace_with({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [*copy.stages[0]["layers"], config]})


def _buildkit_manifest(copy: CacheCopy) -> None:
    config = {**copy.stages[0]["config"], "mediaType": "application/vnd.buildkit.cacheconfig.v0"}
    copy.replace_with({**copy.stages[0], "config": config})


DAMAGE: dict[str, tuple[Callable[[CacheCopy], object], str]] = {
    "no tag": (lambda copy: copy.manifests.clear(), "no such image"),
    "bad manifest": (lambda copy: copy.manifests.update({"1": (b"{", OCI_INDEX)}), "not JSON"),
    "bad config": (lambda copy: copy.blobs.update({copy.stages[0]["config"]["digest"]: b"{}"}), "does not match"),
    "short manifest": (lambda copy: copy.replace_with({**copy.stages[1], "layers": []}), "different layers"),
    "bad layers": (_bad_layers, "has the digest"),
    "missing layers": (_missing_layers, "cannot use a layer"),
    "swapped layers": (_swapped_layers, "actually has the digest"),
    "BuildKit's index": (_buildkit_index, "BuildKit"),
    "BuildKit's manifest": (_buildkit_manifest, "BuildKit"),
    "server error": (lambda copy: setattr(copy, "status", 503), "busy"),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_cache_is_a_warning(copy: CacheCopy, tmp_path: Path, damage: str) -> None:
    """The steps run, and the image is correct."""
    apply, reason = DAMAGE[damage]
    apply(copy)
    node = Node(tmp_path)
    node.build(copy.name)
    assert node.cached == 0
    assert reason in node.warnings[0]


def test_a_later_cache_replaces_a_damaged_one(registry: RealRegistry, copy: CacheCopy, tmp_path: Path) -> None:
    """Each step tries every cache."""
    _bad_layers(copy)
    node = Node(tmp_path)
    node.build(copy.name, f"{registry.host}/cache:1")
    assert node.cached == STEPS


def test_a_cache_cannot_put_a_layer_on_other_parents(copy: CacheCopy, tmp_path: Path) -> None:
    """A layer is stored under the ID of its whole chain, which other builds trust."""
    config = copy.config(1)
    config["history"].reverse()
    copy.replace_with(copy.stages[1], config)
    node = Node(tmp_path)
    node.build(copy.name)
    assert (node.cached, copy.requested_layers()) == (0, [])


def test_a_team_reads_a_cache_but_cannot_poison_others(copy: CacheCopy, tmp_path: Path) -> None:
    """A forged cache decides the build of the team that names it, and no later build on that node."""
    red = Node(tmp_path, "red")
    red.build(copy.name)
    assert red.cached == STEPS
    forged = copy.config(0)
    forged["rootfs"]["diff_ids"] = copy.config(1)["rootfs"]["diff_ids"][:1]
    copy.replace_with({**copy.stages[0], "layers": copy.stages[1]["layers"][:1]}, forged)
    with pytest.raises(AssertionError, match="is not None"):  # the forged layer lacks the file
        red.build(copy.name)
    for team in ("", "blue", "red"):
        red.store = ImageStore(red.store.root, durable=False, scope=ImageScope(team))
        red.build()  # which checks the file


def test_a_download_cannot_describe_a_layer_that_another_build_has_stored(copy: CacheCopy, tmp_path: Path) -> None:
    """Such a blob is never unpacked, so a later push must not take it for the layer."""
    red, admin = Node(tmp_path / "red", "red"), Node(tmp_path / "admin")
    admin.store = ImageStore(red.store.root, durable=False)
    copy.replace_with({**copy.stages[1], "layers": copy.stages[1]["layers"][::-1]})
    serve = copy.serve

    def build_meanwhile(handler: Any) -> None:
        if handler.path.endswith(tuple(copy.layers)):
            admin.build()
        serve(handler)

    copy.serve = build_meanwhile  # type: ignore[method-assign]
    red.build(copy.name)
    assert red.cached == 2
    assert not any(layer and layer.gzip_digest for layer in map(red.store.layers.get, red.store.layers.chain_ids(10)))


def test_a_stalled_cache_is_abandoned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A registry that accepts connections and never answers costs one wait for reading, and one for writing."""
    monkeypatch.setattr(defaults, "SHARED_CACHE_STALL_MS", 200)
    node = Node(tmp_path)
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        name = f"127.0.0.1:{silent.getsockname()[1]}/cache:1"
        node.build(name, cache_to=(name,))
    assert ["transferred less than" in warning for warning in node.warnings] == [True, True]


def test_a_stalled_layer_ends_the_use_of_its_cache(
    copy: CacheCopy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other steps do not wait again."""
    serve = copy.serve
    released, release = socket.socketpair()

    def stall(handler: Any) -> None:
        if handler.path.endswith(tuple(copy.layers)):
            released.recv(1)
        serve(handler)

    def shorten_the_wait(event: BuildEvent) -> None:
        events.append(event)
        if event.kind is BuildEventKind.DONE:  # the manifests have been read
            monkeypatch.setattr(defaults, "SHARED_CACHE_STALL_MS", 200)

    copy.serve = stall  # type: ignore[method-assign]
    node = Node(tmp_path)
    events = node.events
    with released, release:
        builder = DirectoryBuilder(node.store, NoRunner())
        builder.build_directory(node.context, cache_from=[copy.name], progress=shorten_the_wait)
    assert (node.cached, len(node.warnings)) == (0, 1)


def test_an_unreachable_registry_fails_only_the_push_of_an_image(registry: RealRegistry, tmp_path: Path) -> None:
    """No name changes unless the image has reached all of its repositories."""
    node = Node(tmp_path)
    with closing(socket.socket()) as unused:
        unused.bind(("127.0.0.1", 0))
        name = f"127.0.0.1:{unused.getsockname()[1]}/app:1"
        node.build(name, cache_to=(name,))
        assert ["cannot reach" in warning for warning in node.warnings] == [True, True]
        with pytest.raises(RegistryUnreachable):
            node.build(push=(f"{registry.host}/partly:1", name))
    assert not fetch(registry, "partly/manifests/1")


def test_only_permitted_names_are_pushed(registry: RealRegistry, tmp_path: Path) -> None:
    """The image is refused before it is built. A cache is a warning, also if it would replace the image."""
    node, name = Node(tmp_path), f"{registry.host}/denied:1"
    with pytest.raises(NotPermitted):
        node.build(push=(name,), may_push=False)
    assert not node.events
    node.build(cache_to=(name,), may_push=False)
    assert "build through a manager" in node.warnings[0]
    assert not fetch(registry, "denied/manifests/1")
    pushed = node.build(push=(name,), cache_to=(name,))
    assert "its own tag" in node.warnings[0]
    assert pushed["digest"] == digest(fetch(registry, "denied/manifests/1"))


def test_a_team_cannot_write_where_no_login_is_needed(registry: RealRegistry, tmp_path: Path) -> None:
    """Such a registry would accept any login, and so let the team replace the caches and images of others."""
    red, name = Node(tmp_path, "red"), f"{registry.host}/cache:1"
    red.login = Login(registry.host, Credentials("any", "thing"))
    before = fetch(registry, "cache/manifests/1")
    with pytest.raises(NotPermitted, match="without a login"):
        red.build(push=(name,))
    red.build(cache_to=(name,))
    assert "without a login" in red.warnings[0]
    assert fetch(registry, "cache/manifests/1") == before


def test_the_last_run_writes_the_indexes(registry: RealRegistry, tmp_path: Path) -> None:
    """Until then the names do not exist. Afterwards each platform has its image and its cache."""
    image, cache = f"{registry.host}/both:1", f"{registry.host}/both:cache"
    names = {"push": (image,), "cache_to": (cache,)}
    nodes = {"linux/arm/v7": Node(tmp_path / "arm"), "linux/amd64": Node(tmp_path / "amd64")}
    first = nodes["linux/arm/v7"].build(platform="linux/arm/v7", is_last=False, **names)
    assert not any((first["digest"], fetch(registry, "both/manifests/1"), fetch(registry, "both/manifests/cache")))
    last = nodes["linux/amd64"].build(platform="linux/amd64", earlier=first["manifests"], **names)
    assert last["digest"] == digest(fetch(registry, "both/manifests/1"))
    for number, (platform, builder) in enumerate(nodes.items()):
        node = Node(tmp_path / str(number))
        node.build(cache, platform=platform)
        assert (node.cached, node.image.id) == (STEPS, builder.image.id)
        assert pull(node.store, image, lambda _line: None, platform=platform).id == builder.image.id


def test_a_cache_cannot_pass_off_an_upper_layer_as_a_base(copy: Any, tmp_path: Path) -> None:
    """The next step would run without the lower layers, and enter the node's cache under the real chain's key."""

    def build(node: Node, dockerfile: str, *cache_from: str) -> Any:
        (node.context / "Dockerfile").write_text(dockerfile)
        return DirectoryBuilder(node.store, NoRunner()).build_directory(node.context, cache_from=cache_from)

    node, other = Node(tmp_path / "victim"), Node(tmp_path / "forger")
    (node.context / "d/real").mkdir(parents=True)
    (node.context / "d/link").symlink_to("real")
    base = "FROM scratch\nCOPY d /\nCOPY a /\n"
    config = json.loads(other.store.config_raw(build(other, "FROM scratch\nCOPY b /\n")))
    config["rootfs"]["diff_ids"] = [build(node, base).chain_ids[-1]]
    copy.replace_with({**copy.stages[0], "layers": copy.stages[0]["layers"][:1]}, config)
    build(node, "FROM scratch\nCOPY b /\nCOPY b /link/f\n", copy.name)
    image = build(node, f"{base}COPY b /link/f\n")
    assert MergedTree(node.store.lower_dirs(image)).lookup("/real/f")


def test_the_nodes_own_step_does_not_hide_the_later_steps_of_a_cache(copy: CacheCopy, tmp_path: Path) -> None:
    """A step gives another layer each time that it runs, and the cache has the later steps only for its own."""
    node = Node(tmp_path)
    os.utime(node.context / "a", (2, 2))
    (node.context / "b").write_text("earlier")
    node.build()
    (node.context / "b").write_text("B")
    node.build(copy.name)
    assert node.cached == STEPS


def test_a_step_that_another_build_is_running_runs_once(tmp_path: Path) -> None:
    """The second build waits and continues with the same layer. Otherwise only one of them would stay cached."""
    first, second = Node(tmp_path / "first"), Node(tmp_path / "second")
    second.store = ImageStore(first.store.root, durable=False)
    os.utime(second.context / "a", (2, 2))
    adopt = first.store.layers.adopt
    started = []

    def start_the_second(*arguments: Any) -> Any:
        if not started:
            started.append(pool.submit(second.build))
            wait_for(lambda: any("waiting for another" in event.text for event in second.events), "it to wait")
        return adopt(*arguments)

    first.store.layers.adopt = start_the_second  # type: ignore[method-assign, assignment]
    with ThreadPoolExecutor(1) as pool:
        first.build()
        started[0].result()
    assert (first.image.id, first.cached + second.cached) == (second.image.id, STEPS)


def test_a_cached_step_waits_for_nobody(tmp_path: Path) -> None:
    """Another build may be running it again, with --no-cache."""
    node = Node(tmp_path)
    node.build()
    with ExitStack() as locks:
        for path in list((node.store.root / "cache").glob("[0-9a-f]*")):
            assert locks.enter_context(node.store.steps.try_lock(path.name))
        node.build()
    assert node.cached == STEPS


def test_a_teams_registry_cannot_direct_an_upload_elsewhere(
    registry: RealRegistry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other server may trust the node's address."""
    monkeypatch.setattr(RegistryClient, "_begin_upload", lambda *_: "http://localhost:1/releases/app")
    store = ImageStore(tmp_path, scope=ImageScope("red"))
    pusher = Pusher(store, push_target(f"{registry.host}/elsewhere:1"), print, None)
    with closing(pusher), pytest.raises(RegistryError, match="directs the upload to another server"):
        pusher.upload(b"{}")
