"""An empty, truncated or garbage state file affects only its own object."""

import io
from collections.abc import Callable
from pathlib import Path

import pytest

from orch import OrchError
from orch._connection.contexts import Context, ContextStore
from orch_agent.host.membership import NodeMembership, NodeStateFile
from orch_agent.logs.log_records import parse_record
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.record import TaskRecords
from orch_agent.volumes.store import VolumeStore
from orch_images.errors import ImageNotFound
from orch_images.store import ImageStore
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING, TaskStatus
from orch_rpc.errors import FailedPrecondition
from orch_runtime.supervisor.container import load_container
from orch_runtime.supervisor.exits import ExitJournal
from support.images.archives import entry, tar

Damage = Callable[[Path], object]
CONTENTS = {"empty": b"", "truncated": None, "zeros": bytes(70_000), "garbage": b"\xff\xfe\x80\n\x01", "list": b"[1]"}


@pytest.fixture(params=CONTENTS)
def damage(request: pytest.FixtureRequest) -> Damage:
    content = CONTENTS[request.param]
    return lambda path: path.write_bytes(path.read_bytes()[: path.stat().st_size // 2] if content is None else content)


def test_volume(tmp_path: Path, damage: Damage) -> None:
    """A volume with damaged metadata says so, can be removed, and keeps its data when it is mounted again."""
    volumes = VolumeStore(tmp_path)
    for name in ("aa", "bb", "cc"):
        Path(volumes.ensure(name).path, "file").write_text(name)
    damage(tmp_path / "aa/volume.json")
    damage(tmp_path / "bb/volume.json")
    assert [bool(volume.damage) for volume in volumes.list()] == [True, True, False]
    volumes.remove("bb")
    repaired = volumes.ensure("aa", labels={"k": "v"})
    assert (repaired.damage, repaired.labels, Path(repaired.path, "file").read_text()) == ("", {"k": "v"}, "aa")


def _import(store: ImageStore, name: str) -> str:
    return store.import_rootfs(io.BytesIO(tar(entry(name, b"x"))), name).id


@pytest.mark.needs("root")
@pytest.mark.parametrize("pattern", ["blobs/sha256/*", "layers/*/layer.json"])
def test_image(tmp_path: Path, damage: Damage, pattern: str) -> None:
    """A damaged image counts as missing, leaves the others usable, and is repaired when it arrives again."""
    store = ImageStore(tmp_path, durable=False)
    image = store.resolve(_import(store, "a"))
    config = store.config_raw(image)
    damage(next(tmp_path.glob(pattern)))
    other = _import(store, "b")
    assert [image.id for image in ImageStore(tmp_path).list()] == [other]
    with pytest.raises(ImageNotFound, match="damaged"):
        store.resolve("a")
    _import(store, "a")
    assert store.lower_dirs(store.register(config))


@pytest.mark.needs("root")
def test_image_table(tmp_path: Path, damage: Damage) -> None:
    """A damaged image table loses nothing. If its backup is damaged too, only the names are lost."""
    image_id = _import(ImageStore(tmp_path, durable=False), "a")
    damage(tmp_path / "images.json")
    assert ImageStore(tmp_path).resolve("a").id == image_id
    damage(tmp_path / "images.backup")
    assert ImageStore(tmp_path).tag(image_id, "b").references == ("b:latest",)


def test_task_record(tmp_path: Path, damage: Damage) -> None:
    """A damaged task is dropped. A task with a damaged status still counts as started."""
    records = TaskRecords(tmp_path)
    for name in "ab":
        task = Task(id=name, desired_state=TASK_STATE_RUNNING)
        task.spec.container.image = "image"
        records.write_task(task, TaskDependencies())
        records.write_status(name, TaskStatus(state=TASK_STATE_RUNNING))
    damage(tmp_path / "a/task.pb")
    damage(tmp_path / "b/status.pb")
    assert [(record.task.id, record.status) for record in records.load()] == [
        ("b", TaskStatus(state=TASK_STATE_RUNNING))
    ]


def test_membership(tmp_path: Path, damage: Damage) -> None:
    """A damaged membership is an error that names the file."""
    state = NodeStateFile(tmp_path)
    state.save(NodeMembership("n", "c", "127.0.0.1:1", "127.0.0.1:1", "127.0.0.1", ()))
    damage(tmp_path / "node.json")
    with pytest.raises(FailedPrecondition, match=r"node\.json"):
        state.load()


def test_runtime_state(tmp_path: Path, damage: Damage, capsys: pytest.CaptureFixture[str]) -> None:
    """The supervisor skips a damaged container and damaged lines of the exit journal."""
    for name in ("state.json", "status.json", "exits"):
        (tmp_path / name).write_text('{"request": {"plan": {}}}')
    for name in ("status.json", "state.json"):
        damage(tmp_path / name)
        assert load_container("c", str(tmp_path)) is None
        assert "damaged" in capsys.readouterr().err
    damage(tmp_path / "exits")
    with (tmp_path / "exits").open("a") as journal:
        journal.write("\n1 2 3 4\n")
    assert ExitJournal(str(tmp_path / "exits")).read() == [(1, 2, 3, 4)]


def test_context(tmp_path: Path, damage: Damage) -> None:
    """A damaged context hides no other, and a damaged selection never falls back to another cluster."""
    contexts = ContextStore(tmp_path)
    for name in ("aaaa", "bbbb"):
        contexts.save(Context(name, ("127.0.0.1:1",), "", "", ""))
    contexts.use("bbbb")
    damage(tmp_path / "contexts/aaaa.json")
    assert [context.name for context in contexts.load_intact()] == ["bbbb"]
    damage(tmp_path / "current")
    with pytest.raises(OrchError, match=r"which context|no context"):
        contexts.load(contexts.current())


def test_log_line_with_an_impossible_date() -> None:
    """A log line that is valid JSON but has a damaged date is skipped."""
    assert parse_record(b'{"log": "x", "stream": "stdout", "time": "2026-91-01T00:00:00Z"}') is None
