"""A task cannot use the agent's work on its files, logs or templates against the node."""

import asyncio
import itertools
import os
import stat
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from orch_agent.containers import processes
from orch_agent.errors import RelayFailed, TaskFailure
from orch_agent.image_jobs.jobs import temporary_archive
from orch_agent.image_jobs.messages import JobResult
from orch_agent.logs import log_reader
from orch_agent.session.client import SessionClient
from orch_agent.session.image_calls import bounded_list
from orch_agent.session.image_streams import ImageStreams
from orch_agent.task.setup.templates import FileRenderer
from orch_agent.volumes.mount_helper import populate_directory
from orch_agent.volumes.store import VolumeStore
from orch_images.files import remove_tree
from orch_images.layers.merged import MergedTree, Node
from orch_images.model import ImageConfig, ImageInfo
from orch_model.builds.session import PART_BYTES, FailureFinder
from orch_model.templates.placeholders import NodeFacts
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AgentMessage
from orch_proto.node_pb2 import ImageSummary, NodeCall, NodeCallResult
from orch_proto.objects_pb2 import Config, Task
from orch_proto.specs_pb2 import ConfigSpec
from support.agent.samples import line, options, read_records


def test_populating_a_volume_follows_no_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another task that swaps a directory for a link during the copy cannot redirect it to the host."""
    source, host, volume = tmp_path / "layer/data/dir", tmp_path / "host", tmp_path / "volumes/shared/_data"
    for directory in (source, host):
        directory.mkdir(parents=True)
        (directory / "canary").write_text(directory.name)
    (source / "a").symlink_to(host / "canary")
    os.mkfifo(source / "pipe")
    before = (host / "canary").stat()
    walk = MergedTree.walk

    def walk_and_swap(tree: MergedTree, top: Node) -> Iterator[Node]:
        for node in walk(tree, top):
            if node.path.endswith("canary"):
                (volume / "dir").rename(volume / "moved")
                (volume / "dir").symlink_to(host)
            yield node

    monkeypatch.setattr(MergedTree, "walk", walk_and_swap)
    VolumeStore(tmp_path / "volumes").ensure(
        "shared", image_layers=[str(tmp_path / "layer")], image_path="/data", copy_files=populate_directory
    )
    assert (host / "canary").read_text() == "host"
    assert (host / "canary").stat().st_ctime_ns == before.st_ctime_ns
    assert sorted(path.name for path in (volume / "moved").iterdir()) == ["a", "canary", "pipe"]


def test_top_reads_only_a_regular_passwd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent has no device rules, so it must not open a special file that a task put at /etc/passwd."""
    (tmp_path / "etc").mkdir()
    os.mknod(tmp_path / "etc/passwd", stat.S_IFIFO | 0o600)
    with (tmp_path / "etc/passwd").open("r+b", buffering=0) as special:
        special.write(b"canary:x:0:0\n")
        real_open = os.open
        monkeypatch.setattr(
            os, "open", lambda path, flags: real_open(tmp_path if path == "/proc/0/root" else path, flags)
        )
        assert processes.user_names(0) == {}
    assert processes.user_names(os.getpid())[0] == "root"


def test_a_file_template_cannot_fill_the_memory() -> None:
    """A template that includes itself many times fails its task."""
    config = Config(spec=ConfigSpec(templated=True, data=b'{{config "c"}}' * 2000))
    task = Task()
    task.spec.container.configs.add(config_id="c", config_name="c")
    with pytest.raises(TaskFailure, match="inserts more than"):
        FileRenderer(task, NodeFacts("n", "n"), {}, {"c": config}).render(config)


@pytest.mark.parametrize("data", [b"x" * 900_000, b'{{""}}' * 700 + b"x"], ids=["large", "many actions"])
def test_the_files_of_a_task_are_limited_in_total(data: bytes) -> None:
    """One config at 250 targets fills neither the node's run directory nor minutes of the agent's time."""
    config = Config(spec=ConfigSpec(templated=True, data=data))
    renderer = FileRenderer(Task(), NodeFacts("n", "n"), {}, {})
    with pytest.raises(TaskFailure, match="in total"):
        list(map(renderer.render, [config] * 250))


def test_a_response_that_the_manager_would_refuse_becomes_an_error() -> None:
    """Labels that users gave to images or volumes cannot end the node's session when someone lists them."""
    result = NodeCallResult(call_id="c")
    result.image_inspect.layer_bytes.extend([1] * defaults.REQUEST_VALUES)
    client, outgoing = Mock(_calls=Mock(handle=AsyncMock(return_value=result))), asyncio.Queue[AgentMessage]()
    asyncio.run(SessionClient._handle_call(client, NodeCall(call_id="c"), outgoing))
    assert outgoing.get_nowait().call_result.error.code == "RESOURCE_EXHAUSTED"


def test_loaded_images_are_read_outside_the_event_loop() -> None:
    """An archive can list a configuration of 4 MiB a thousand times, which would stop the heartbeats for minutes."""
    image, threads = ImageInfo("i", (), ImageConfig(), (), (), 0, ""), []

    def resolve(_image_id: str) -> ImageInfo:
        threads.append(threading.current_thread())
        return image

    relay = Mock(_images=Mock(resolve=resolve), _node=lambda: NodeFacts("n", "n"))
    asyncio.run(ImageStreams._send_result(relay, AsyncMock(), JobResult([("i", ())])))
    assert threads != [threading.current_thread()]


def test_the_agent_holds_no_large_frame_of_a_build() -> None:
    """A build can quote 128 MiB of its request, and the agent only looks for a failure to audit."""
    finder = FailureFinder()
    finder.feed(b"F" + (2 * PART_BYTES).to_bytes(4, "big") + bytes(PART_BYTES))
    assert not finder._buffer
    finder.feed(bytes(PART_BYTES) + b"F\0\0\0\x0c" + b'{"code":"C"}')
    assert finder.failure == {"code": "C"}


def test_an_endless_line_is_not_held_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Chunks and tails are limited in bytes, not only in lines."""
    monkeypatch.setattr(defaults, "LOG_BATCH_BYTES", 100)
    monkeypatch.setattr(defaults, "RELAY_CHUNK_BYTES", 100)
    monkeypatch.setattr(defaults, "LOG_TAIL_BYTES", 10_000)
    (tmp_path / "log").write_text(line("x" * 100, 1) * 400 + line("end", 2))

    async def chunk_sizes() -> list[int]:
        chunks = log_reader.stream_records(tmp_path / "log", options(), is_finished=None)
        return [sum(len(record.line) for record in chunk) async for chunk in chunks]

    sizes = asyncio.run(chunk_sizes())
    assert (max(sizes), sum(sizes)) == (100, 40_003)
    note, *tail = read_records(tmp_path / "log", options(tail_lines=1))
    assert note.stream == "orch"
    assert tail[-1].line == b"end"
    assert sum(len(record.line) for record in tail) <= 10_000


def test_an_archive_is_deleted_outside_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting the gigabytes of an abandoned commit would otherwise keep orchd from serving anybody."""
    threads = []

    async def scenario() -> None:
        async with temporary_archive(tmp_path / "scratch", "upload-") as file:
            close = file.close
            monkeypatch.setattr(file, "close", lambda: (threads.append(threading.current_thread()), close()))

    asyncio.run(scenario())
    assert threads
    assert threading.current_thread() not in threads
    assert not list((tmp_path / "scratch").iterdir())


def test_a_list_of_images_stops_growing_at_the_size_of_a_message() -> None:
    """Each image can have megabytes of labels, so the node must not read them all before it checks the size."""
    with pytest.raises(RelayFailed, match="list of images is larger than the limit"):
        bounded_list(itertools.repeat(ImageSummary(labels={"a": "x" * defaults.MIB})))


def test_removing_a_tree_keeps_no_listing_in_memory(tmp_path: Path) -> None:
    """The daemon itself removes volumes and writable layers, whose directories can have any number of files."""
    (tmp_path / "tree/a").mkdir(parents=True)
    for number in range(2000):
        (tmp_path / f"tree/a/{number:0200}").touch()
    tracemalloc.start()
    try:
        remove_tree(tmp_path / "tree")
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()
    assert not (tmp_path / "tree").exists()
