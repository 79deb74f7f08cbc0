"""A malicious node cannot access local files that the user did not specify."""

import io
import socket
import tarfile
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from tarfile import DIRTYPE, FIFOTYPE, LNKTYPE, REGTYPE, SYMTYPE
from typing import Any

import pytest

from orch import Unavailable
from orch_cli.containers.archive import Unpacker
from orch_cli.errors import CliError
from orch_model.builds import session
from orch_model.builds.spec import Build
from orch_proto import control_pb2
from orch_proto.node_pb2 import RelayOutput
from support.building import build_over
from support.cli.fake_control import FakeControl
from support.cli.running import run

Entry = tuple[str, bytes, str]
ROOT = ("x", DIRTYPE, "")


def copy(entries: list[Entry], destination: Path, *, contents_only: bool = False) -> None:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name, kind, target in entries:
            info = tarfile.TarInfo(name)
            info.type, info.linkname, info.mode = kind, target, 0o777
            tar.addfile(info)
    data.seek(0)
    Unpacker(str(destination), contents_only=contents_only, keep_owners=False, name="x").unpack(data)


@pytest.fixture
def decoy(tmp_path: Path) -> Path:
    (tmp_path / "dest").mkdir()
    (tmp_path / "key").write_text("mine")
    return tmp_path / "key"


@pytest.mark.parametrize(
    "entries",
    [
        [("x", SYMTYPE, ".."), ("x/key", REGTYPE, "")],
        [("x", SYMTYPE, ".."), ROOT, ("x/key", REGTYPE, "")],
        [ROOT, ("x/l", SYMTYPE, "../.."), ("x/l/key", REGTYPE, "")],
        [ROOT, ("x/l", SYMTYPE, "../.."), ("x/h", LNKTYPE, "x/l/key"), ("x/h", REGTYPE, "")],
        [("..", DIRTYPE, ""), ("../key", REGTYPE, "")],
        [(".", DIRTYPE, ""), ("./.profile", REGTYPE, "")],
        [(".profile", REGTYPE, "")],
    ],
)
def test_copy_refuses_entries_outside_the_requested_path(entries: list[Entry], decoy: Path) -> None:
    """Neither links nor names let a node write anywhere but DESTINATION/x."""
    with pytest.raises(CliError, match="unsafe"):
        copy(entries, decoy.parent / "dest")
    assert decoy.read_text() == "mine"
    assert {path.name for path in (decoy.parent / "dest").iterdir()} <= {"x"}


@pytest.mark.parametrize(
    "earlier",
    [
        [("x", SYMTYPE, "..")],
        [ROOT, ("x/l", SYMTYPE, "../../key"), ("x/key", LNKTYPE, "x/l")],
        [ROOT, ("x/key", FIFOTYPE, "")],
    ],
)
def test_copy_does_not_write_through_what_an_earlier_copy_left(earlier: list[Entry], decoy: Path) -> None:
    """A planted link does not redirect the next copy, and a planted FIFO does not block it."""
    copy(earlier, decoy.parent / "dest")
    with suppress(CliError):
        copy([ROOT, ("x/key", REGTYPE, "")], decoy.parent / "dest")
    assert decoy.read_text() == "mine"


def test_copy_follows_a_linked_destination_but_never_replaces_it(decoy: Path) -> None:
    """The user's own link to a directory works as a destination, and the node cannot redirect it."""
    link = decoy.parent / "link"
    link.symlink_to("dest")
    with pytest.raises(CliError, match="unsafe"):
        copy([ROOT, ("x/a", REGTYPE, ""), ("x", SYMTYPE, "."), ("x/key", REGTYPE, "")], link, contents_only=True)
    assert (decoy.parent / "dest/a").exists()
    assert decoy.read_text() == "mine"


@pytest.mark.parametrize(
    ("kind", "response"),
    [
        *((session.NEED, request) for request in (["", [1]], ["", [2]], ["", ["../key"]], ["..", [0]], 7)),
        (session.RESULT, {"id": "--privileged other", "digest": "", "manifests": {}, "local_bases": {}}),
        (session.EVENT, ["done", 1, "", "soon"]),
        (session.FAILURE, []),
        (session.QUESTION, ["file", "../key"]),
    ],
)
def test_build_rejects_invalid_responses(
    kind: bytes, response: object, decoy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node gets only regular files of the context, and cannot put arbitrary text in place of the image ID."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(decoy.parent))
    context = decoy.parent / "dest"
    (context / "Dockerfile").write_text("FROM scratch")
    (context / "link").symlink_to(decoy)
    client, node = socket.socketpair()
    with client, node:
        session.BuildSession(node).send_json(kind, response)
        node.shutdown(socket.SHUT_WR)
        with pytest.raises(Unavailable) as caught:
            build_over(client, Build(context=str(context)), lambda _event: None)
        assert caught.value.why.startswith(("the node requested", "the node sent"))
        client.close()
        assert b"mine" not in node.recv(65536)


def test_refused_copy_is_reported_even_if_the_node_aborts(tmp_path: Path) -> None:
    """A node cannot hide an unsafe archive from the user or the audit log by ending the call without a result."""
    reports = []

    class Hostile(FakeControl):
        async def Exec(self, requests: Any, _context: Any) -> AsyncIterator[RelayOutput]:  # noqa: N802
            await anext(requests)
            yield RelayOutput(data=tarfile.TarInfo(".profile").tobuf())

        async def ReportRefusal(self, request: Any, _context: Any) -> Any:  # noqa: N802
            reports.append((request.action, request.reason))
            return control_pb2.ReportRefusalResponse()

    assert "refused an unsafe copy" in run(tmp_path, Hostile(), "cp", "web:/x", str(tmp_path)).err
    assert reports == [("copy files from web", "the node sent an unsafe archive")]
