"""A writable directory beside a stack file becomes a volume, which is filled once, completely or not at all."""

import asyncio
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

import orch
from orch_rpc.errors import FailedPrecondition
from support.cluster.playground_driver import ORCH, Playground, wait_for

pytestmark = pytest.mark.slow

SERVICE = "image: 'test:1', stop_signal: KILL"
STACK = f"""
services:
  web: {{{SERVICE}, scale: 2, volumes: ["./data:/data", "./cache:/cache"]}}
  db:
    image: test:1
    stop_signal: KILL
    volumes: ["./data/new/sub:/sub:ro"]
    deploy: {{placement: {{constraints: [node.hostname == node-3]}}}}
volumes:
  dir.cache: {{labels: {{purpose: cache}}}}
"""
SIMPLE = f"services: {{db: {{{SERVICE}, volumes: ['%s:/data']}}}}"
ARGUMENTS = ("--stack", "depot", "--monitor", "100ms")


@pytest.fixture
def file(trio: Playground) -> Iterator[Path]:
    """The file of a stack with one service, beside a directory ``data`` that has a private file."""
    path = Path(trio.file(SIMPLE % "./data"))
    data = path.with_name("data")
    data.mkdir(0o700)
    (data / "rows").write_text("local")
    (data / "rows").chmod(0o640)
    (data / "link").symlink_to("rows")
    for each in (data, data / "rows"):
        os.chown(each, 70, 71)
    yield path
    trio.orch("stack", "rm", "depot", ok=False)
    trio.orch("volume", "rm", "depot_dir.data", ok=False)


def environment(trio: Playground) -> dict[str, str]:
    return {**os.environ, "ORCH_HOST": f"unix://{trio.node.manager_socket}"}


def rows(trio: Playground) -> str:
    return trio.orch("exec", "depot_db", "cat", "/data/rows").stdout


def test_a_directory_is_filled_once_and_shared(trio: Playground, file: Path) -> None:
    """A team member needs no permission for it, and neither local edits nor a removal of the stack overwrite it."""
    file.write_text(STACK)
    with trio.team("depot"):
        member = partial(trio.orch, env=trio.user("docker", "--team=depot"))
        deploy = partial(member, "deploy", *ARGUMENTS, str(file))
        plan = member("plan", *ARGUMENTS, str(file), ok=False)
        assert "./data is the volume depot_dir.data" in plan.stdout
        assert "depot_web: 2 placed (node-3 2)" in plan.stdout
        assert not plan.stderr
        refusal = deploy(ok=False).stderr
        assert f"{file.parent}/data (5B)" in refusal
        assert "add --yes" in refusal
        assert "depot" not in member("volume", "ls").stdout

        assert "Creating volume depot_dir.data" in deploy("--yes").stdout
        first, second = (task.id for task in trio.running("depot_web"))
        status = member("exec", first, "stat", "-c", "%u:%g %a", "/data", "/data/rows", "/cache").stdout
        assert status.splitlines() == ["70:71 700", "70:71 640", "0:0 755"]
        member("exec", first, "sh", "-c", "echo -n ' remote' >>/data/link; echo 1 >/cache/a; echo 2 >/data/new/sub/b")
        assert (
            member("exec", second, "cat", "/cache/a").stdout + member("exec", "depot_db", "ls", "/sub").stdout
            == "1\nb\n"
        )
        assert "purpose" in member("volume", "inspect", "depot_dir.cache").stdout

        file.write_text(STACK + "  dir.data: {}\n")  # Declaring the volume later changes nothing either.
        checkout = shutil.copytree(file.parent, f"{file.parent}-ci", symlinks=True, copy_function=shutil.copyfile)
        unchanged = member("deploy", *ARGUMENTS, f"{checkout}/{file.name}")
        assert "Nothing to change" in unchanged.stdout
        assert "warning" not in unchanged.stderr
        (file.parent / "data/rows").write_text("LOCAL")
        assert "local edits in ./data were not shipped" in deploy().stderr
        removal = trio.orch("stack", "rm", "--volumes", "--yes", "depot").stdout
        assert "to delete it, run `orch volume rm depot_dir.data`" in removal
        assert "depot" not in trio.orch("volume", "prune").stdout
        assert "the data in volume depot_dir.data is reused" in deploy().stderr
        assert member("exec", "depot_web", "cat", "/data/rows").stdout == "local remote"

        file.write_text(STACK.replace("./data:/data", "./data:/data:ro"))
        deploy()
        assert member("exec", "depot_web", "cat", "/data/rows").stdout == "LOCAL"
        member("stack", "rm", "depot")
        trio.orch("volume", "rm", "depot_dir.data", "depot_dir.cache")
        assert "depot" not in trio.orch("volume", "ls").stdout


@contextmanager
def paused_upload(trio: Playground, file: Path) -> Iterator[subprocess.Popen[str]]:
    """Starts a deploy, and yields its process, which is suspended once a node has received part of a large file."""
    large = file.parent / "data/zeros"
    large.touch()
    os.truncate(large, 1 << 30)
    command = [str(ORCH), "deploy", *ARGUMENTS, "--yes", str(file)]
    with subprocess.Popen(command, env=environment(trio), stderr=subprocess.PIPE, text=True) as process:
        try:
            wait_for(lambda: staged(trio), "the upload to begin")
            process.send_signal(signal.SIGSTOP)
            yield process
        finally:
            process.kill()
            large.unlink()
    wait_for(lambda: not staged(trio), "the node to discard the upload")


def staged(trio: Playground) -> list[Path]:
    return [path for node in trio.nodes for path in node.state_dir.glob("volumes/.staging-*/_data/zeros")]


@pytest.mark.parametrize("fault", ["kill", "write"])
def test_an_interrupted_upload_leaves_no_volume(trio: Playground, file: Path, fault: str) -> None:
    """A second deploy does not fill the volume meanwhile, and a later one fills it completely."""
    deploy = partial(trio.orch, "deploy", *ARGUMENTS, "--yes", str(file))
    with paused_upload(trio, file) as process:
        if fault == "kill":
            assert "try again when that has finished" in deploy(ok=False).stderr
        else:
            os.truncate(file.parent / "data/zeros", 0)
            process.send_signal(signal.SIGCONT)
            assert "data/zeros changed while it was read" in process.communicate(timeout=60)[1]
    assert "depot_db" not in trio.services()
    wait_for(lambda: "depot" not in trio.orch("volume", "ls").stdout, "the import to end")
    deploy()
    assert trio.orch("exec", "depot_db", "ls", "/data").stdout.split() == ["link", "rows"]


def test_a_deploy_that_was_overtaken_fills_nothing(trio: Playground, file: Path) -> None:
    """Another deploy has created the volume while this one waited for its answer, and the volume is still empty."""

    def overtake(uploads: Sequence[orch.DirectoryUpload]) -> bool:
        assert [(each.volume, each.size_bytes) for each in uploads] == [("depot_dir.data", 5)]
        trio.orch("deploy", *ARGUMENTS, trio.file((SIMPLE % "./data").replace("volumes", "scale: 0, volumes")))
        return True

    async def deploy() -> None:
        async with orch.connect(f"unix://{trio.node.manager_socket}") as cluster:
            await cluster.stacks.deploy(orch.load_stack(file, name="depot"), confirm_uploads=overtake)

    with pytest.raises(FailedPrecondition, match="it already exists"):
        asyncio.run(deploy())


def test_the_advice_for_an_unreadable_directory_works(trio: Playground, file: Path) -> None:
    """PostgreSQL's directory belongs to another user. Once it is imported, deploys neither read it nor warn of it."""
    unprivileged = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", str(ORCH)]
    command = [*unprivileged, "deploy", *ARGUMENTS, "--yes", str(file)]
    run = partial(subprocess.run, env=environment(trio), capture_output=True, text=True, timeout=60)
    advice = re.search(r"sudo (tar .*)", run(command).stderr)
    assert advice
    run(["sh", "-c", advice[1].replace("| orch", f"| {shlex.quote(str(ORCH))}")], check=True)
    run(command, check=True)
    assert rows(trio) == "local"
    assert "warning" not in run(command, check=True).stderr


def test_a_deploy_warns_of_a_volume_that_was_never_filled(trio: Playground, file: Path) -> None:
    """That happens when a volume is lost with its node, and the user lets its services start empty."""
    deploy = partial(trio.orch, "deploy", *ARGUMENTS, "--yes", str(file))
    empty = file.with_name("empty")
    empty.mkdir()
    trio.orch("volume", "import", "--node", "node-1", "depot_dir.data", shutil.make_archive(str(empty), "tar", empty))
    deploy()
    assert "local edits in ./data were not shipped" in deploy().stderr


def test_a_refused_deploy_fills_nothing(trio: Playground, file: Path) -> None:
    """Neither does a link that leads out of the project, nor a service that no node can run."""
    file.with_name("outside").symlink_to("/etc")
    unplaceable = "deploy: {resources: {reservations: {memory: 9999G}}}, volumes"
    for text, reason in (
        (SIMPLE % "./outside", "leads out of the project"),
        ((SIMPLE % "./data").replace("volumes", unplaceable), "memory"),
        (SIMPLE % "./data" + "\nvolumes: {dir.data: {external: true}}", "it is external"),
    ):
        file.write_text(text)
        assert reason in trio.orch("deploy", *ARGUMENTS, "--yes", str(file), ok=False).stderr
    assert "depot" not in trio.orch("volume", "ls").stdout


def test_a_deployed_bind_mount_stays_one(trio: Playground, file: Path) -> None:
    """Orch 0.2.0 sent the same spec for a relative path as for an absolute one. The plan's way out works."""
    file.write_text(SIMPLE % file.with_name("data"))
    assert "the node must have that path" in trio.orch("deploy", *ARGUMENTS, "--yes", str(file)).stdout
    elsewhere = trio.file(SIMPLE % "./data")
    assert "Nothing to change" in trio.orch("deploy", *ARGUMENTS, elsewhere).stdout
    plan = trio.orch("plan", *ARGUMENTS, elsewhere).stdout
    assert f"./data stays a bind mount of {file.parent}/data" in plan
    assert "`orch service rm depot_db`" in plan

    trio.orch("service", "rm", "depot_db")
    file.write_text(SIMPLE % "./data")
    assert "Creating volume depot_dir.data" in trio.orch("deploy", *ARGUMENTS, "--yes", str(file)).stdout
    assert rows(trio) == "local"
