"""Commands against a real server on a socket."""

import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orch_cli.command_table import GROUPS
from orch_cli.commands import service_edit
from orch_cli.dispatch import parse
from orch_manager.service_status import reports
from orch_proto import control_pb2 as control
from orch_proto.types_pb2 import OBJECT_KIND_TASK, TaskState, UpdateState
from orch_rpc.errors import NotFound
from support.cli.fake_control import CliResult, FakeControl, orch, serving, spec_of
from support.cli.running import RUNNING, STACK, all_run, one_crashes, run
from support.rollouts import set_update_state


async def nothing_fits(fake: FakeControl) -> AsyncIterator[None]:
    for service in fake.services():
        for slot in range(1, service.spec.mode.replicated.replicas + 1):
            why = "no suitable node (insufficient memory on 1 node)"
            fake.set_task(service, slot, TaskState.TASK_STATE_PENDING, message=why, notice=why, unschedulable=True)
    yield


def test_deploy_waits_for_all_tasks(tmp_path: Path) -> None:
    """A deploy reports its changes and exits with status 0 once all tasks are running."""
    result = run(tmp_path, FakeControl(on_apply=all_run), "deploy", "FILE", "--timeout", "20s")
    assert result.status == 0, result.err
    assert "Creating service shop_db\nCreating service shop_web\n" in result.out
    assert "Stack shop converged" in result.out
    assert "SERVICE" not in result.out, "a log needs no table of services that simply run"


def test_a_crash_during_a_deploy_is_reported(tmp_path: Path) -> None:
    """A deploy that converges after a crash warns, and shows the last output of the task."""

    async def crashes_once(fake: FakeControl) -> AsyncIterator[None]:
        web = next(service for service in fake.services() if service.spec.annotations.name == "shop_web")
        crashed = fake.set_task(web, 1, TaskState.TASK_STATE_FAILED, error="exit 3", timestamp_unix_ms=2**62)
        crashed.id, crashed.desired_state = "crashed", TaskState.TASK_STATE_SHUTDOWN
        fake.put(OBJECT_KIND_TASK, crashed)
        async for _ in all_run(fake):
            yield

    result = run(tmp_path, FakeControl(on_apply=crashes_once), "deploy", "FILE", "--monitor", "10ms")
    assert result.status == 0
    assert "warning: shop_web crashed once: web.1 failed: exit 3\nlast output of shop_web:\n    out of" in result.err


def test_detached_deploy_does_not_wait(tmp_path: Path) -> None:
    """With --detach, the command exits as soon as the stack is applied."""
    result = run(tmp_path, FakeControl(), "stack", "deploy", "-c", "FILE", "-d", "other")
    assert result.status == 0
    assert "Creating service other_web" in result.out


def test_a_deploy_that_takes_too_long_has_status_2(tmp_path: Path) -> None:
    """A timeout gives status 2 and shows the reason and the failed task's output."""
    # On a busy machine, a short timeout expires before the command has seen the task.
    for timeout in ("300ms", "3s", "30s"):
        result = run(tmp_path, FakeControl(on_apply=one_crashes), "deploy", "FILE", "--timeout", timeout)
        assert result.status == 2
        if "db.1 failed" in result.err:
            break
    assert result.err.count("db.1 failed: task: non-zero exit (3)") == 1
    assert "running, db.1 failed (" in result.err, "the progress line names the task"
    assert "out of cheese" in result.err
    assert "orch stack ps shop" in result.err


def test_a_stack_that_does_not_fit_has_status_4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If no node can run the missing tasks, the status is 4 and the scheduler's reason is shown."""
    monkeypatch.setattr(reports, "SETTLE_MS", 100)
    result = run(tmp_path, FakeControl(on_apply=nothing_fits), "deploy", "FILE", "--timeout", "20s")
    assert result.status == 4
    assert "cannot be placed" in result.err
    assert "insufficient memory on 1 node" in result.err


def test_a_rolled_back_update_has_status_3(tmp_path: Path) -> None:
    """When the update was rolled back, the status is 3."""

    async def rolled_back(fake: FakeControl) -> AsyncIterator[None]:
        for service in fake.services():
            for slot in (1, 2):
                fake.set_task(service, slot, RUNNING)
            set_update_state(service, UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED)
            service.rollout.update.message = "rolled back: 1 of 1 slots failed"
            fake.put(4, service)
            yield

    result = run(tmp_path, FakeControl(on_apply=rolled_back), "deploy", "FILE", "--timeout", "20s")
    assert result.status == 3
    assert "rolled back: 1 of 1 slots failed" in result.err
    assert "UP-TO-DATE" not in result.out


def test_manager_error_includes_reason_and_advice(tmp_path: Path) -> None:
    """A manager's error is printed with its reason and advice, and gives status 1."""
    result = run(tmp_path, FakeControl(refuse="port 80/tcp is published by service blog_web"), "deploy", "FILE")
    assert result.status == 1
    assert (
        result.err
        == "orch: cannot deploy stack shop: port 80/tcp is published by service blog_web\n      do something\n"
    )


def test_invalid_file_is_not_sent(tmp_path: Path) -> None:
    """Problems in the stack file are reported with line numbers before any call is made."""
    fake = FakeControl()
    result = run(tmp_path, fake, "deploy", "FILE", text="services:\n  web: {image: x, foo: 1}\n")
    assert result.status == 1
    assert "stack.yml:2: services.web.foo: the key is unknown" in result.err
    assert not fake.applied


def test_every_deploy_builds(tmp_path: Path) -> None:
    """Images are built before the stack is applied, even if they exist. With --no-build, none is."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY . /\n")
    (tmp_path / "keep").write_text("k")
    (tmp_path / "drop").write_text("d")
    (tmp_path / ".dockerignore").write_text("drop\n*.sock\nstack.yml\n")
    text = "name: shop\nservices: {a: {build: .}, b: {image: 'there:1', build: .}}\n"
    fake = FakeControl(images={"there:1"}, on_apply=all_run)
    result = run(tmp_path, fake, "deploy", "FILE", "--timeout", "20s", text=text)
    assert result.status == 0, result.err
    assert "Building shop_a:latest" in result.err
    assert [request["names"] for request in fake.built] == [["shop_a:latest"], ["there:1"]]
    assert [entry[0] for entry in fake.built[0]["context"]["entries"]] == [".dockerignore", "Dockerfile", "keep"]
    assert spec_of(fake).services[0].task.container.image == "shop_a:latest"
    (tmp_path / "Dockerfile").unlink()
    fake = FakeControl(on_apply=all_run)
    assert run(tmp_path, fake, "deploy", "FILE", "--no-build", "--detach", text=text).status == 0
    assert (len(fake.applied), fake.built) == (1, [])


def test_a_build_does_not_use_up_the_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A deploy whose build took an hour still waits for its tasks, instead of timing out at once."""
    fake = FakeControl(on_apply=all_run)
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 3600 * len(fake.built))
    monkeypatch.setattr("orch_cli.output.waiting.time", clock)
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    result = run(tmp_path, fake, "deploy", "FILE", "--monitor", "10ms", text="name: shop\nservices: {web: {build: .}}")
    assert (len(fake.built), result.status) == (1, 0), result.err


@pytest.mark.parametrize("command", ["service restart", "service rollback", "rollout resume", "rollout promote"])
def test_a_missing_service_does_not_hide_the_next(tmp_path: Path, command: str) -> None:
    """A command with several services tries them all."""

    class Refusing(FakeControl):
        async def Update(self, request: Any, _context: Any) -> Any:  # noqa: N802
            raise NotFound(f"cannot find {request.id}")

    result = run(tmp_path, Refusing(), *command.split(), "first", "second")
    assert (result.status, "first" in result.err, "second" in result.err) == (1, True, True)


def test_build_writes_the_image_id(tmp_path: Path) -> None:
    """``--iidfile`` receives the image ID, and a file that cannot be written is an error."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    assert run(tmp_path, FakeControl(), "build", "--iidfile", str(tmp_path / "id"), str(tmp_path)).status == 0
    assert (tmp_path / "id").read_text() == "sha256:1"
    failed = run(tmp_path, FakeControl(), "build", "--iidfile", str(tmp_path / "no" / "id"), str(tmp_path))
    assert failed.status == 1
    assert "cannot write" in failed.err


def test_lists_and_removal(tmp_path: Path) -> None:
    """Deployed objects are listed with Docker's columns and disappear after rm."""
    fake = FakeControl(on_apply=all_run)
    (tmp_path / "stack.yml").write_text(STACK)

    async def scenario() -> list[CliResult]:
        async with serving(tmp_path, fake) as host:
            results = [await orch("--host", host, "deploy", str(tmp_path / "stack.yml"), "-q")]
            for words in (
                "stack ls",
                "stack ps shop",
                "stack services shop",
                "service ls --format {{.Name}}={{.Replicas}}",
                "ps -q",
                "node ls",
                "stack rm shop",
                "stack rm shop",
                "stack ps shop",
            ):
                results.append(await orch("--host", host, *words.split()))  # noqa: PERF401 - one after the other
            return results

    deployed, stacks, tasks, services, formatted, quiet, nodes, removed, again, none = asyncio.run(scenario())
    assert deployed.status == 0
    assert stacks.out == "NAME   SERVICES\nshop   2\n"
    assert tasks.out.splitlines()[0].split("  ")[0] == "ID"
    assert "shop_web.2" in tasks.out
    assert "2/2" in services.out
    assert formatted.out == "shop_db=1/1\nshop_web=2/2\n"
    assert len(quiet.out.splitlines()) == 3
    assert "node1 *   n1" in nodes.out
    assert (removed.status, removed.out) == (0, "Removing service shop_web\n")
    assert (again.status, again.err) == (0, "Nothing found in stack: shop\n")
    assert none.status == 1


def test_empty_list_prints_header(tmp_path: Path) -> None:
    """An empty list prints only its header."""
    assert run(tmp_path, FakeControl(), "stack", "ls").out == "NAME   SERVICES\n"


def test_plan_exit_status(tmp_path: Path) -> None:
    """A plan with changes shows fields and placement and gives status 1. A failed plan gives 255."""
    result = run(tmp_path, FakeControl(), "plan", "FILE")
    assert result.status == 1
    assert "image: web:1 -> web:2  (restarts tasks)" in result.out
    assert "insufficient memory on 1 node" in result.out
    assert run(tmp_path, FakeControl(), "plan", "FILE", text="services: {a: {}}").status == 255


@pytest.mark.parametrize(("command", "status"), [("plan", 255), ("status", 3), ("doctor", 1)])
def test_a_usage_error_is_not_mistaken_for_an_answer(command: str, status: int) -> None:
    """Status 1 means changes for a plan and a warning for the status, so their errors have another."""
    assert asyncio.run(orch(command, "--format", "xml")).status == status


def test_logs_carry_their_source(tmp_path: Path) -> None:
    """Log lines are prefixed with task and node, unless --raw."""
    assert run(tmp_path, FakeControl(), "logs", "shop_web").out == "shop_web.1.task1@n1 | out of cheese\n"
    assert run(tmp_path, FakeControl(), "logs", "--raw", "shop_web").out == "out of cheese\n"


@pytest.mark.parametrize(
    ("words", "status", "reported"),
    [
        (["stak"], 1, 'did you mean "stack"?'),
        (["backup", "restore"], 1, "orch volume restore"),
        (["service", "start"], 1, "orch stack start"),
        (["cluster", "restore", "sftp:ann@nas:backups"], 1, "--from"),
        (["cluster", "restore", "/"], 1, "--from"),
        (["stack", "lss"], 1, "unknown"),
        (["stack", "ls", "--nope"], 125, "--nope"),
        (["stack", "ps"], 1, "STACK"),
        (["--host", "tcp://x:1", "stack", "ls"], 1, "a certificate is needed"),
        (["--host", "unix:///nowhere/manager.sock", "stack", "ls"], 1, "cannot reach the manager: there is no socket"),
        (["service", "scale", "web"], 1, "SERVICE=REPLICAS"),
        (["stack", "config", "/nowhere.yml"], 1, "cannot read /nowhere.yml"),
        (["logs", "x", "--since", "yesterday"], 1, "invalid time"),
        (["logs", "x", "--since", "22:00"], 1, "a local time"),
        (["logs", "x", "--since", "6h", "--until", "12h"], 1, "swap them"),
    ],
)
def test_usage_errors_include_advice(words: list[str], status: int, reported: str) -> None:
    """Invalid arguments give a message and Docker's exit status, never a traceback."""
    result = asyncio.run(orch(*words))
    assert result.status == status
    assert reported in result.err
    assert "Traceback" not in result.err


def test_the_installed_command_checks_a_file_without_a_cluster(tmp_path: Path) -> None:
    """``orch stack config`` prints the merged file, and its output can be read again."""
    (tmp_path / "stack.yml").write_text("name: shop\nservices:\n  web: {image: 'web:$TAG', command: 'echo $$HOME'}\n")
    command = [str(Path(sys.executable).with_name("orch")), "stack", "config"]
    first = subprocess.run(
        [*command, str(tmp_path / "stack.yml")], capture_output=True, text=True, check=True, env={"TAG": "3"}
    )
    assert "image: web:3" in first.stdout
    again = subprocess.run([*command, "-"], input=first.stdout, capture_output=True, text=True, check=True, env={})
    assert again.stdout == first.stdout


def test_every_command_has_help(capsys: pytest.CaptureFixture[str]) -> None:
    """Every command in the table has a handler and a help text."""
    for noun, group in GROUPS.items():
        for verb in group.commands:
            with pytest.raises(SystemExit) as end:
                parse(noun, verb, ["--help"], "")
            assert end.value.code == 0
            assert f"orch {noun} {verb}" in capsys.readouterr().out


class RollsItselfBack(FakeControl):
    """Has an earlier release, from which `left` differs."""

    left: tuple[control.ObjectChange, ...] = ()

    async def ApplyStack(self, request: Any, context: Any) -> Any:  # noqa: N802
        response = await super().ApplyStack(request, context)
        response.release, response.last_successful_release = 2, 1
        for service in self.services():
            set_update_state(service, UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED)
        return response

    async def DiffStack(self, *_: Any) -> Any:  # noqa: N802
        return control.DiffStackResponse(changes=self.left)


@pytest.mark.parametrize("left", [(), (control.ObjectChange(name="shop_db"),)])
def test_a_rollback_is_advised_only_if_it_would_change_something(
    tmp_path: Path, left: tuple[control.ObjectChange, ...]
) -> None:
    """The services may have returned automatically."""
    fake = RollsItselfBack(on_apply=all_run)
    fake.left = left
    result = run(tmp_path, fake, "deploy", "FILE")
    assert (result.status, "as --atomic would: orch rollback" in result.err) == (3, bool(left))


def test_service_commands_read_the_default_monitor(monkeypatch: pytest.MonkeyPatch) -> None:
    """A period that the service has is kept."""
    monkeypatch.setenv("ORCH_MONITOR", "2s")
    spec, _ = service_edit.spec_from(parse("service", "create", ["--update-monitor", "9s", "web:1"], "").arguments)
    assert (spec.update.monitor_ms, spec.rollback.monitor_ms) == (9000, 2000)
