import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from orch_builder.containers import step_containers
from orch_builder.containers.runtime_runner import RuntimeStepRunner
from orch_builder.errors import BuildError, StepFailed
from orch_images.layers.merged import MergedTree
from orch_images.model import ImageInfo
from orch_images.store import ImageStore
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_runtime.client import RuntimeClient
from support.building import DirectoryBuilder

Context = Callable[..., Path]


def content(store: ImageStore, info: ImageInfo, path: str) -> str:
    node = MergedTree(store.lower_dirs(info)).lookup(path)
    assert node is not None, f"{path} is not in the image"
    return Path(node.source).read_text()


def outputs(events: list[BuildEvent]) -> list[str]:
    """Returns the output lines of commands."""
    exporting = {event.step for event in events if event.text == "exporting to image"}
    return [event.text for event in events if event.kind is BuildEventKind.OUTPUT and event.step not in exporting]


def test_run_writes_files_with_the_steps_environment(
    builder: DirectoryBuilder, store: ImageStore, context: Context
) -> None:
    """RUN sees ENV, ARG, WORKDIR, USER and SHELL of its stage, and what it writes is in the image."""
    accounts = "root:x:0:0::/:/bin/sh\napp:x:7:8::/:/bin/sh\n"
    directory = context(
        """ARG WHO=nobody
ENV GREETING="hello world"
WORKDIR /place
COPY accounts /etc/passwd
RUN echo "$GREETING $WHO $PWD" > out
RUN mkdir /own && chown app:8 /own
USER app
RUN ["/bin/sh", "-c", "id -u > /own/uid; id -g > /own/gid"]
USER root
SHELL ["/bin/sh", "-e", "-c"]
RUN <<END
cd /own
echo first > heredoc
END
""",
        accounts=accounts,
    )
    info = builder.build_directory(directory, tag="t", build_args={"WHO": "me"})
    assert content(store, info, "/place/out") == "hello world me /place\n"
    assert (content(store, info, "/own/uid"), content(store, info, "/own/gid")) == ("7\n", "8\n")
    assert content(store, info, "/own/heredoc") == "first\n"


def test_output_is_reported_line_by_line(builder: DirectoryBuilder, context: Context) -> None:
    """Both streams are reported as lines. Long lines are split, and a final partial line is included."""
    events: list[BuildEvent] = []
    directory = context(
        "RUN echo one; echo two >&2; printf 'three\\rfour\\n'; head -c 40000 /dev/zero | tr '\\0' x; printf end\n"
    )
    builder.build_directory(directory, progress=events.append)
    lines = outputs(events)
    assert lines[:3] == ["one", "two", "four"]
    assert "".join(lines[3:]) == "x" * 40000 + "end"
    assert max(map(len, lines)) <= 16 * 1024
    assert any(event.text.startswith("[4/4] RUN echo one") for event in events)


def test_failing_command_names_its_line_and_leaves_no_image(
    builder: DirectoryBuilder, store: ImageStore, context: Context
) -> None:
    """A non-zero exit code fails the build with the file, line and code, and creates no image."""
    events: list[BuildEvent] = []
    directory = context("RUN true\nRUN echo why >&2; exit 7\nRUN echo never\n")
    with pytest.raises(StepFailed, match=r"Dockerfile:5: .*exit code 7") as caught:
        builder.build_directory(directory, tag="t", progress=events.append)
    assert caught.value.exit_code == 7
    assert outputs(events) == ["why"]
    assert store.list() == ()
    assert list((store.root / "staging").iterdir()) == []


def test_missing_program_is_explained(builder: DirectoryBuilder, context: Context) -> None:
    """The error names the program that is missing from the image."""
    with pytest.raises(BuildError, match="/no/such/program"):
        builder.build_directory(context('RUN ["/no/such/program"]\n'))


def test_command_that_takes_too_long_is_stopped(store: ImageStore, runtime_socket: str, context: Context) -> None:
    """A step that times out is killed completely, even if it has closed its output."""
    builder = DirectoryBuilder(store, RuntimeStepRunner(runtime_socket, timeout_s=1))
    for command in ("sleep 1000", "exec >/dev/null 2>&1; sleep 1000"):
        with pytest.raises(BuildError, match="was stopped after 1 s"):
            builder.build_directory(context(f"RUN {command}\n"))
    with RuntimeClient(runtime_socket) as client:
        assert client.list() == []


def test_command_that_writes_too_much_is_stopped(store: ImageStore, runtime_socket: str, context: Context) -> None:
    """A step cannot fill the node's disk."""
    builder = DirectoryBuilder(store, RuntimeStepRunner(runtime_socket, timeout_s=90, layer_bytes=1 << 20))
    with pytest.raises(BuildError, match="exceeds its limit of 1 MiB"):
        builder.build_directory(context("RUN head -c 30000000 /dev/urandom > /big; sleep 1000\n"))


def test_layer_contains_only_the_commands_changes(
    builder: DirectoryBuilder, store: ImageStore, context: Context
) -> None:
    """A layer includes deletions but not mount points. A step that changes nothing adds no layer."""
    info = builder.build_directory(context("RUN echo x > /f\nRUN rm /f\nRUN true\n"))
    layers = [sorted(path.name for path in Path(lower).iterdir()) for lower in store.lower_dirs(info)]
    assert layers == [["f"], ["f"], ["bin"], ["bin"]]
    tree = MergedTree(store.lower_dirs(info))
    assert [child.path for child in tree.children(tree.root())] == ["/bin"]
    document = store.document(info)
    assert [entry.empty_layer for entry in document.history] == [False, False, False, False, True]


def test_rebuild_starts_at_the_first_change(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """An unchanged build is fully cached and gives the same image. A change reruns the steps after it."""
    directory = context("COPY a /a\nRUN echo from-a > /1\nCOPY b /b\nRUN cat /b > /2\n", a="a", b="b")

    def build(**options: bool) -> tuple[str, list[int]]:
        events: list[BuildEvent] = []
        info = builder.build_directory(directory, progress=events.append, **options)  # type: ignore[arg-type]
        return info.id, [event.step for event in events if event.kind is BuildEventKind.CACHED]

    first, cached = build()
    assert cached == []
    assert build() == (first, [2, 3, 4, 5, 6, 7])
    os.utime(directory / "a", (1, 1))
    assert build()[1] == [2, 3, 4, 5, 6, 7]
    (directory / "b").write_text("changed")
    second, cached = build()
    assert cached == [2, 3, 4, 5]
    assert second != first
    (directory / "b").write_text("b")
    assert build()[0] == first
    assert build(no_cache=True)[1] == []


BUILD = """
import pathlib, sys
from orch_builder.builder import Builder
from orch_builder.inputs.contexts import BuildContext
from orch_builder.containers.runtime_runner import RuntimeStepRunner
from orch_images.store import ImageStore
builder = Builder(ImageStore(pathlib.Path(sys.argv[1]), durable=False), RuntimeStepRunner(sys.argv[2]))
def report(event):
    print(event.kind.value, event.text, flush=True)


directory = pathlib.Path(sys.argv[3])
builder.build(BuildContext(directory), (directory / "Dockerfile").read_text(), tags=["t"], progress=report)
"""


def test_killed_build_leaves_an_abandoned_container(tmp_path: Path, runtime_socket: str, context: Context) -> None:
    """After SIGKILL, the build's container counts as abandoned, and the store and cache still work."""
    directory = context("RUN echo started; sleep 1000\n")
    command = [sys.executable, "-c", BUILD, str(tmp_path / "images"), runtime_socket, str(directory)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert any(line == "output started\n" for line in process.stdout)
        process.send_signal(signal.SIGKILL)
    with RuntimeClient(runtime_socket) as client:
        (left,) = client.list()
        assert step_containers.is_abandoned(left.id)
        client.delete(left.id, force=True)
    store = ImageStore(tmp_path / "images", durable=False)
    assert list((store.root / "staging").iterdir()) == []
    (directory / "Dockerfile").write_text((directory / "Dockerfile").read_text().replace("sleep 1000", "true"))
    events: list[BuildEvent] = []
    DirectoryBuilder(store, RuntimeStepRunner(runtime_socket)).build_directory(
        directory, tag="t", progress=events.append
    )
    assert [event.step for event in events if event.kind is BuildEventKind.CACHED] == [2, 3]


def test_build_survives_a_supervisor_crash(builder: DirectoryBuilder, runtime_socket: str, context: Context) -> None:
    """If the supervisor is killed during RUN, the step continues and reports its output and exit code."""
    lines: list[str] = []

    def progress(event: BuildEvent) -> None:
        lines.append(event.text)
        if event.kind is BuildEventKind.OUTPUT and event.text == "before":
            with RuntimeClient(runtime_socket) as client:
                os.kill(client.version()["pid"], signal.SIGKILL)

    with pytest.raises(StepFailed) as caught:
        builder.build_directory(context("RUN echo before; sleep 0.5; echo after; exit 3\n"), progress=progress)
    assert caught.value.exit_code == 3
    assert "after" in lines
    deadline = time.monotonic() + 20
    while time.monotonic() < deadline:
        with RuntimeClient(runtime_socket) as client:
            if not client.list():
                return
    raise AssertionError("the step's container was not removed")
