"""Build sessions between client and node: context upload and caching."""

import json
import os
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from orch import BuildEvent, BuildEventKind, FailedPrecondition, InvalidArgument
from orch._builds.listing import list_directory, read_ignore_rules
from orch_builder import build_session
from orch_builder.build_session import BuildEnvironment
from orch_builder.errors import BuildError
from orch_builder.inputs.client_credentials import ClientCredentials
from orch_builder.inputs.contexts import BuildContextStore, context_key
from orch_builder.inputs.request import read_request
from orch_images.errors import ImageError
from orch_images.layers.merged import MergedTree
from orch_images.store import ImageStore
from orch_model.builds import session as protocol
from orch_model.builds.session import BuildSession, SessionBroken
from orch_model.builds.spec import Build
from support.building import build_over, request_of

pytestmark = pytest.mark.needs("root")


class CountingSession(BuildSession):
    """A session that records which files it has received."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        self.files: list[bytes] = []
        self._file = b""

    def receive(self) -> tuple[bytes, bytes]:
        kind, content = super().receive()
        if kind in (protocol.PART, protocol.LAST):
            self._file += content
        if kind == protocol.LAST:
            self.files.append(self._file)
            self._file = b""
        return kind, content


class Node:
    """A build node together with a client's context directory."""

    def __init__(self, directory: Path) -> None:
        self.place = BuildEnvironment(directory / "images", directory / "runtime.sock")
        self.directory = directory / "context"
        self.directory.mkdir()
        self.sent: list[bytes] = []
        self.events: list[BuildEvent] = []

    def write(self, **contents: str) -> None:
        for name, text in contents.items():
            path = self.directory / name.replace("__", "/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def build(self, dockerfile: str, **options: object) -> list[str]:
        """Builds and returns the paths of the image's files."""
        ours, theirs = socket.socketpair()
        session = CountingSession(theirs)
        serving = threading.Thread(target=self._serve, args=(theirs, session))
        serving.start()
        self.events.clear()
        try:
            with ours:
                directory = "" if options.pop("no_directory", False) else str(self.directory)
                requested = Build(directory, inline=dockerfile, **options)  # type: ignore[arg-type]
                image = build_over(ours, requested, self.events.append).image_id
        finally:
            serving.join(20)
            self.sent = session.files
        self.image = image
        store = ImageStore(self.place.images)
        self.tree = MergedTree(store.lower_dirs(store.resolve(image)))
        return [node.path for node in self.tree.walk(self.tree.root()) if not node.is_directory]

    def _serve(self, connection: socket.socket, session: BuildSession) -> None:
        with connection:
            try:
                build_session.serve(session, self.place, self.directory.parent, lambda: None)
            except (BuildError, ImageError) as error:
                session.send_json(protocol.FAILURE, {"code": "FAILED_PRECONDITION", "message": str(error)})

    def text(self, path: str) -> str:
        node = self.tree.lookup(path)
        assert node is not None
        return Path(node.source).read_text()


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """A node without images. All files count as old enough for their timestamps to be trusted."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("orch._builds.listing.RECENT_CHANGE_NS", -(10**12))
    return Node(tmp_path)


ALL = "FROM scratch\nCOPY . /\n"


def test_only_changed_files_are_uploaded(node: Node) -> None:
    """Later builds upload only modified files, and reflect deletions and type changes."""
    node.write(a="A", d__b="B", d__c="C", e="E")
    (node.directory / "link").symlink_to("a")
    (node.directory / "d").chmod(0o711)
    assert node.build(ALL) == ["/a", "/d/b", "/d/c", "/e", "/link"]
    assert sorted(node.sent) == [b"A", b"B", b"C", b"E"]
    assert node.build(ALL) == ["/a", "/d/b", "/d/c", "/e", "/link"]
    assert (node.sent, [event.kind for event in node.events].count(BuildEventKind.CACHED)) == ([], 1)
    node.write(d__b="changed")
    (node.directory / "link").unlink()
    (node.directory / "link").symlink_to("d")
    (node.directory / "e").unlink()
    node.write(e__f="F")
    assert node.build(ALL) == ["/a", "/d/b", "/d/c", "/e/f", "/link"]
    assert sorted(node.sent) == [b"F", b"changed"]
    assert (node.text("/d/b"), node.text("/link/c")) == ("changed", "C")
    directory = node.tree.lookup("/d")
    assert directory is not None
    assert stat.S_IMODE(directory.status.st_mode) == 0o711


def test_file_that_changed_just_now_is_sent_again(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file can change twice within one clock tick, so recent timestamps cannot be trusted."""
    monkeypatch.setattr("orch._builds.listing.RECENT_CHANGE_NS", 10**12)
    node.write(a="A")
    node.build(ALL)
    node.build(ALL)
    assert node.sent == [b"A"]


def test_stale_context_is_uploaded_again(node: Node) -> None:
    """A context is uploaded in full after an interrupted upload or a reboot."""
    node.write(a="A", b="B")
    node.build(ALL)
    [retained] = [path for path in (node.place.images / "build-contexts").iterdir() if path.is_dir()]
    (retained / "tree/a").write_text("half")
    (retained / "index.json").unlink()
    node.build(ALL)
    assert (sorted(node.sent), node.text("/a")) == ([b"A", b"B"], "A")
    index = json.loads((retained / "index.json").read_text())
    (retained / "index.json").write_text(json.dumps({**index, "boot": "another"}))
    node.build(ALL)
    assert sorted(node.sent) == [b"A", b"B"]


def test_dockerignore_excludes_files(node: Node) -> None:
    """Ignored files are not uploaded. Exceptions apply, and a Dockerfile-specific ignore file takes precedence."""
    node.write(keep="k", drop__a="a", drop__b="b", log="x", drop__deep__c="c")
    (node.directory / ".dockerignore").write_text("log\ndrop\n!drop/b\n!drop/deep/c\n.dockerignore\n")
    assert node.build(ALL) == ["/drop/b", "/drop/deep/c", "/keep"]
    assert sorted(node.sent) == [b"b", b"c", b"k"]
    with pytest.raises(FailedPrecondition, match=r"cannot build") as caught:
        node.build("FROM scratch\nCOPY log /\n")
    assert "'log' does not exist in the build context" in caught.value.why
    assert ".dockerignore" in caught.value.why
    (node.directory / "my").write_text(ALL)
    (node.directory / "my.dockerignore").write_text("*\n!log\n")
    rules = read_ignore_rules(str(node.directory), str(node.directory / "my"))
    assert [entry[0] for entry in list_directory(str(node.directory), rules)] == ["log"]
    (node.directory / "my.dockerignore").write_text("[\n")
    with pytest.raises(InvalidArgument, match=r"my\.dockerignore"):
        read_ignore_rules(str(node.directory), str(node.directory / "my"))


def test_files_keep_their_times_unless_a_date_is_given(node: Node) -> None:
    """Copied files keep the client's timestamps. With SOURCE_DATE_EPOCH, equal sources give equal images."""
    images = []
    for changed_s in (1_000_000_000, 1_100_000_000):
        node.write(a="A")
        os.utime(node.directory / "a", (changed_s, changed_s))
        node.build(ALL, no_cache=True)
        found = node.tree.lookup("/a")
        assert found is not None
        assert found.status.st_mtime == changed_s
        node.build(ALL, no_cache=True, build_args={"SOURCE_DATE_EPOCH": "1200000000"})
        images.append(node.image)
    assert images[0] == images[1]


def test_build_without_context(node: Node) -> None:
    """A Dockerfile alone is enough unless it copies from the context."""
    assert node.build("FROM scratch\nCOPY <<EOF /made\nx\nEOF\n", no_directory=True) == ["/made"]
    with pytest.raises(FailedPrecondition) as caught:
        node.build("FROM scratch\nCOPY no-such /\n", no_directory=True)
    assert "'no-such' does not exist in the build context (none was given)" in caught.value.why


def test_named_contexts(node: Node, tmp_path: Path) -> None:
    """--build-context names directories and images, which take precedence in FROM and COPY --from."""
    (tmp_path / "other").mkdir()
    (tmp_path / "other/o").write_text("O")
    (tmp_path / "other/p").write_text("P")
    (tmp_path / "other/.dockerignore").write_text("p\n.dockerignore\n")
    node.write(a="A")
    node.build(ALL, image="made:1")
    named = {"Other": str(tmp_path / "other"), "base": "docker-image://made:1"}
    dockerfile = (
        "FROM scratch AS other\nCOPY a /wrong\nFROM base AS one\nCOPY --from=other o /one/\n"
        "FROM other\nCOPY --from=one / /all\n"
    )
    assert node.build(dockerfile, named=named) == ["/all/a", "/all/one/o", "/o"]
    assert node.sent == [b"A", b"O"]
    assert node.build(dockerfile, named=named) == ["/all/a", "/all/one/o", "/o"]
    assert node.sent == []


def test_cache_from_reuses_layers(node: Node) -> None:
    """cache_from reuses an image's steps, but only in the build that specifies it."""
    node.write(a="A", b="B")
    dockerfile = "FROM scratch AS one\nCOPY a /\nFROM one AS two\nWORKDIR /w\nCOPY b .\n"
    node.build(dockerfile, image="made:1")
    ImageStore(node.place.images).steps.clear()
    cached: Callable[[], int] = lambda: [event.kind for event in node.events].count(BuildEventKind.CACHED)  # noqa: E731
    node.build(dockerfile, cache_from=["made:1", "missing:1"])
    assert cached() == 3
    assert any("missing:1 as a cache source" in event.text for event in node.events)
    node.build(dockerfile)
    assert cached() == 0
    node.build(dockerfile, no_cache_stages=["two"])
    assert cached() == 1


def test_least_recently_used_contexts_are_evicted(tmp_path: Path) -> None:
    """Contexts above the limit are removed unless in use. A context without a key is not cached."""
    store = BuildContextStore(tmp_path)
    keys = [context_key("me", str(number)) for number in range(3)]
    for number, key in enumerate([*keys, ""]):
        with store.opened(key) as received:
            needed = received.compare([["f", stat.S_IFREG | 0o644, 0, 10, 1, number]])
            received.receive(needed, lambda _position: iter([b"0123456789"]), "f")
        if key:
            os.utime(tmp_path / key, (number, number))
    assert sum(store.sizes_bytes()) == 30
    with store.opened(keys[0]), store.opened(keys[0]) as other:
        assert other.compare([["f", stat.S_IFREG | 0o644, 0, 10, 1, 0]]) == [0]
        os.utime(tmp_path / keys[0], (0, 0))
        assert store.prune(10) == 10
    assert sorted(path.name for path in tmp_path.iterdir() if path.is_dir()) == sorted([keys[0], keys[2]])


@pytest.mark.parametrize(
    "entries",
    [
        {},
        [["../f", stat.S_IFREG, 0, 1, 1, 1]],
        [["/f", stat.S_IFREG, 0, 1, 1, 1]],
        [["d/f", stat.S_IFREG, 0, 1, 1, 1]],
        [["l", stat.S_IFLNK, 0, "/etc"], ["l/f", stat.S_IFREG, 0, 1, 1, 1]],
        [["f", stat.S_IFREG, 0, 1, 1, 1]] * 2,
        [["f", stat.S_IFREG, 0, 1 << 40, 1, 1]],
        [["f", stat.S_IFCHR, 0, 1, 1, 1]],
        [["f", stat.S_IFREG, 0, 1]],
        [["d", stat.S_IFDIR, 0, 1, 1, 1]],
        [["f", stat.S_IFREG, -1, 1, 1, 1]],
        [["f\0", stat.S_IFREG, 0, 1, 1, 1]],
        [["l", stat.S_IFLNK, 0, ""]],
        [[1, 2, 3]],
        ["f"],
        [["\udcc3\udca9", stat.S_IFLNK, 1, "/"], ["\u00e9", stat.S_IFDIR, 1], ["\u00e9/f", stat.S_IFREG, 1, 0, 0, 1]],
        [["\ud800", stat.S_IFDIR, 1]],
        [["link", stat.S_IFLNK, 1, "\ud800"]],
        [["directory", stat.S_IFDIR | 1 << 40, 1]],
    ],
)
def test_hostile_listing_is_rejected(tmp_path: Path, entries: object) -> None:
    """A listing that is malformed, escapes the context or passes through a link changes nothing on the node."""
    with BuildContextStore(tmp_path).opened("") as received, pytest.raises(BuildError, match="the build context"):
        received.compare(entries)


@pytest.mark.parametrize("change", ["new file", "new link", "removed file", "directory mode"])
def test_context_is_never_written_through_a_link(tmp_path: Path, change: str) -> None:
    """Even a link that the validation knows nothing about does not lead a write out of the context."""
    outside = tmp_path / "outside"
    outside.mkdir(mode=0o755)
    (outside / "old").write_text("kept")
    directory, old = ["d", stat.S_IFDIR | 0o755, 1], ["d/old", stat.S_IFREG | 0o644, 1, 1, 1, 1]
    listing = {
        "new file": [directory, old, ["d/new", stat.S_IFREG | 0o644, 1, 1, 1, 2]],
        "new link": [directory, old, ["d/new", stat.S_IFLNK | 0o777, 1, "old"]],
        "removed file": [directory],
        "directory mode": [["d", stat.S_IFDIR | 0o777, 1], old],
    }[change]
    store, key = BuildContextStore(tmp_path / "contexts"), context_key("owner", "path")
    with store.opened(key) as received:
        tree = received.receive(received.compare([directory, old]), lambda _: iter([b"x"]), "").path
    (tree / "d").rename(tmp_path / "moved")
    (tree / "d").symlink_to(outside)
    before = outside.stat()
    with store.opened(key) as received, pytest.raises(ImageError, match="'d' is not a directory"):
        received.receive(received.compare(listing), lambda _: iter([b"x"]), "")
    assert (list(outside.iterdir()), outside.stat().st_mode) == ([outside / "old"], before.st_mode)


def test_a_request_contains_no_secret() -> None:
    """It only says that the node may ask for one."""
    request = request_of(Build("", inline="FROM scratch\nCOPY . /", secrets={"unused": b"x"}))
    assert request["has_credentials"]
    assert "unused" not in json.dumps(request)


def test_a_client_without_credentials_is_not_asked() -> None:
    """Its request says that it has none."""
    request = read_request({"version": protocol.VERSION})
    client = ClientCredentials(request, lambda _kind, question: pytest.fail(f"asked {question}"))
    assert (client.secret("s"), client.has_agent("a"), client.login("r")) == (None, False, None)


def test_no_question_waits_for_a_client_that_has_gone() -> None:
    """The answer that came before the disconnection is still used, and each later question fails at once."""
    client = ClientCredentials(read_request({"version": protocol.VERSION, "has_credentials": True}), lambda *_: None)
    client.received(b"true")
    client.close()
    assert client.has_agent("first")
    for name in ("second", "third"):
        with pytest.raises(SessionBroken, match="disconnected"):
            client.has_agent(name)


def test_a_request_of_another_version_is_refused() -> None:
    """The node cannot know what such a client expects."""
    with pytest.raises(BuildError, match="different version"):
        read_request({"version": protocol.VERSION - 1})


def test_a_request_is_typed_but_need_not_be_utf_8(tmp_path: Path) -> None:
    """Paths and arguments are bytes, and a context with such a path is cached like any other."""
    odd = "caf\udce9"
    values = {"version": protocol.VERSION, "dockerfile": odd, "build_args": {odd: odd}}
    request = read_request({**values, "context": {"entries": [[odd, stat.S_IFREG | 0o644, 0, 1, 1, 1]]}})
    assert (request.dockerfile, request.build_args) == (odd, {odd: odd})
    for needed in ([0], []):
        with BuildContextStore(tmp_path).opened(context_key("me", odd)) as received:
            assert received.compare(request.context.entries) == needed
            received.receive(needed, lambda _position: iter([b"x"]), "")
    for wrong in ({"names": "web"}, {"shm_bytes": -1}, {"ulimits": {"nofile": [1]}}):
        with pytest.raises(BuildError, match="malformed"):
            read_request({**values, **wrong})


def test_protocol_violations_raise_errors() -> None:
    """Invalid frames, oversized frames and a closed stream cause errors instead of hangs."""
    for data in (b"", b"W\0\0", b"W\xff\xff\xff\xff", b"W\0\0\0\2{]", b"E\0\0\0\2{}"):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            theirs.sendall(data)
            theirs.shutdown(socket.SHUT_WR)
            with pytest.raises(SessionBroken):
                BuildSession(ours).expect(protocol.REQUEST)
