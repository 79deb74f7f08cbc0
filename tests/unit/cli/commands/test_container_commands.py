"""The client-side logic of exec, attach, cp and stats."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from orch_cli.commands.task.copy import CopyLocation, parse_location
from orch_cli.commands.task.stats import cpu_percent, stats_rows
from orch_cli.containers.archive import Unpacker, is_local_directory, pack, source_name
from orch_cli.dispatch import parse
from orch_cli.errors import CliError
from orch_proto.node_pb2 import TaskStats
from orch_proto.objects_pb2 import Node, Task
from orch_support.detach_keys import DetachKeys, parse_keys

# ---- keys ------------------------------------------------------------------------------------------------------------


def test_detach_key_notation() -> None:
    """Detach keys use Docker's notation. The error for an invalid key lists the valid ones."""
    assert parse_keys("ctrl-p,ctrl-q") == b"\x10\x11"
    assert parse_keys("a,ctrl-@,ctrl-]") == b"a\x00\x1d"
    assert parse_keys("") == b""
    with pytest.raises(ValueError, match="ctrl-a to ctrl-z"):
        parse_keys("ctrl-P1")


@pytest.mark.parametrize("cuts", [[b"ab\x10\x11cd"], [b"ab\x10", b"\x11cd"], [b"a", b"b", b"\x10", b"\x11"]])
def test_detach_keys_span_reads(cuts: list[bytes]) -> None:
    """The sequence is detected however it is split across reads, and the input before it is forwarded."""
    keys = DetachKeys(b"\x10\x11")
    sent = b""
    for typed in cuts:
        data, detached = keys.feed(typed)
        sent += data
        if detached:
            break
    assert detached
    assert sent == b"ab"


def test_partial_detach_sequence_is_forwarded() -> None:
    """Ctrl-P is forwarded as soon as the next key rules out the detach sequence."""
    keys = DetachKeys(b"\x10\x11")
    assert keys.feed(b"\x10") == (b"", False)
    assert keys.feed(b"x") == (b"\x10x", False)


def test_exec_passes_trailing_options_to_the_command() -> None:
    """`orch exec -t web ls -l` parses -t and passes -l to ls."""
    _, parsed = parse("task", "exec", ["-it", "-u", "1", "web", "ls", "-l", "--", "x"], "")
    assert (parsed.interactive, parsed.tty, parsed.user, parsed.target) == (True, True, "1", "web")
    assert parsed.command == ["ls", "-l", "--", "x"]


# ---- copies ----------------------------------------------------------------------------------------------------------


def test_parse_copy_location() -> None:
    """TASK:PATH refers to a container, unless it starts with ./ or /."""
    assert parse_location("web.1:/etc/hosts") == CopyLocation("web.1", "/etc/hosts")
    assert parse_location("./a:b") == CopyLocation("", "./a:b")
    assert parse_location("/a:b") == CopyLocation("", "/a:b")
    assert parse_location("folder/a:b") == CopyLocation("", "folder/a:b")
    assert parse_location("-") == CopyLocation("", "-")


def make_tree(directory: Path) -> Path:
    tree = directory / "tree"
    (tree / "sub").mkdir(parents=True)
    (tree / "a").write_text("A")
    (tree / "a").chmod(0o640)
    (tree / "sub/link").symlink_to("../a")
    (tree / "hard").hardlink_to(tree / "a")
    return tree


def packed(path: Path, name: str = "", *, follow_link: bool = False) -> io.BytesIO:
    target = io.BytesIO()
    assert pack(str(path), name or source_name(str(path)), target, follow_link=follow_link) == []
    target.seek(0)
    return target


def unpack(source: io.BytesIO, destination: Path | str, *, contents_only: bool = False) -> None:
    Unpacker(str(destination), contents_only=contents_only, keep_owners=False).unpack(source)


def test_archive_round_trip(tmp_path: Path) -> None:
    """Packing and unpacking a directory preserves modes, symbolic links and hard links."""
    tree = make_tree(tmp_path)
    unpack(packed(tree), tmp_path / "copy")
    copy = tmp_path / "copy"
    assert (copy / "a").read_text() == "A"
    assert (copy / "a").stat().st_mode & 0o777 == 0o640
    assert str((copy / "sub/link").readlink()) == "../a"
    assert (copy / "hard").samefile(copy / "a")


def test_extended_attributes_are_preserved(tmp_path: Path) -> None:
    """User attributes are always kept. Those that grant privileges are kept only if ownership is preserved."""
    tree = make_tree(tmp_path)
    try:
        os.setxattr(tree / "a", "user.colour", b"\xff\x00")
    except OSError:
        pytest.skip("this file system has no extended attributes")
    source = packed(tree)
    unpack(source, tmp_path / "copy")
    assert os.getxattr(tmp_path / "copy/a", "user.colour") == b"\xff\x00"
    with tarfile.open(fileobj=(hostile := io.BytesIO()), mode="w", format=tarfile.PAX_FORMAT) as tar:
        info = tarfile.TarInfo("f")
        info.pax_headers = {"SCHILY.xattr.security.capability": "\x01\x00\x00\x02" + "\x01" + "\x00" * 15}
        tar.addfile(info)
    hostile.seek(0)
    unpack(hostile, tmp_path / "program")
    assert os.listxattr(tmp_path / "program") == []


def test_destination_rules_match_docker(tmp_path: Path) -> None:
    """A copy goes into a directory, over a file or to a new name. A directory never replaces a file."""
    tree = make_tree(tmp_path)
    there = tmp_path / "there"
    there.mkdir()
    unpack(packed(tree), there)
    assert (there / "tree/a").exists()
    unpack(packed(tree), there, contents_only=True)
    assert (there / "a").exists()
    unpack(packed(tree / "a"), tmp_path / "new")
    assert (tmp_path / "new").read_text() == "A"
    (tree / "a").write_text("B")
    unpack(packed(tree / "a"), tmp_path / "new")
    assert (tmp_path / "new").read_text() == "B"
    with pytest.raises(CliError, match="cannot copy"):
        unpack(packed(tree), tmp_path / "new")
    with pytest.raises(CliError, match="cannot copy"):
        unpack(packed(tree / "a"), f"{tmp_path}/nosuch/")
    with pytest.raises(CliError, match="cannot copy"):
        unpack(packed(tree / "a"), tmp_path / "no/such")


@pytest.mark.parametrize("name", ["x/../../evil", "other/file", "x/link/evil", "x//evil"])
def test_a_node_cannot_write_elsewhere(tmp_path: Path, name: str) -> None:
    """Entries that escape through "..", another root or a symbolic link are rejected."""
    outside = tmp_path / "outside"
    outside.mkdir()
    source = io.BytesIO()
    with tarfile.open(fileobj=source, mode="w") as tar:
        for entry, kind in (("x", tarfile.DIRTYPE), ("x/link", tarfile.SYMTYPE)):
            info = tarfile.TarInfo(entry)
            info.type, info.linkname, info.mode = kind, str(outside), 0o755
            tar.addfile(info)
        tar.addfile(tarfile.TarInfo(name))
    source.seek(0)
    with pytest.raises(CliError):
        unpack(source, tmp_path / "x")
    assert list(outside.iterdir()) == []
    assert not (tmp_path / "evil").exists()


def test_missing_source_is_reported(tmp_path: Path) -> None:
    """A missing local path is an error. A link to a directory counts as one only if it is followed."""
    with pytest.raises(CliError, match="cannot copy"):
        is_local_directory(str(tmp_path / "nope"), follow_link=True)
    (tmp_path / "link").symlink_to(tmp_path)
    assert is_local_directory(str(tmp_path / "link"), follow_link=True)
    assert not is_local_directory(str(tmp_path / "link"), follow_link=False)


# ---- stats -----------------------------------------------------------------------------------------------------------


def test_cpu_usage_is_relative_to_one_core() -> None:
    """One second of CPU time in half a second is 200%. The first sample gives no value."""
    before = TaskStats(cpu_usage_ns=1_000_000_000, sampled_at_unix_ms=1000)
    now = TaskStats(cpu_usage_ns=2_000_000_000, sampled_at_unix_ms=1500)
    assert cpu_percent(before, now) == "200.00%"
    assert cpu_percent(None, now) == "--"
    assert cpu_percent(now, now) == "--"


def test_memory_limit_defaults_to_node_memory() -> None:
    """Without a limit, memory usage is relative to the node. A task that is not running has no row."""
    node = Node(id="n1")
    node.description.hostname = "one"
    node.description.resources.memory_bytes = 1 << 30
    tasks = [Task(id=f"t{number}", service_name="web", slot=number, node_id="n1") for number in (1, 2)]
    rows = stats_rows(tasks, {"n1": node}, {}, {"t1": TaskStats(task_id="t1", memory_usage_bytes=1 << 28, pids=3)})
    assert [(row["Name"], row["Node"], row["MemPerc"], row["PIDs"]) for row in rows] == [
        ("web.1", "one", "25.00%", "3")
    ]
