"""The commands that take a stack or a service, and those that name the right command when they get one."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, UPDATE_STATE_PAUSED, UPDATE_STATE_UPDATING
from orch_rpc.errors import FailedPrecondition
from support.cli.fake_control import FakeControl, wrap
from support.cli.running import STACK, run
from support.rollouts import set_update_state


@dataclass
class Recording(FakeControl):
    """Records what is asked of services and stacks, without doing it."""

    calls: list[str] = field(default_factory=list)

    async def Update(self, request: Any, _context: Any) -> Any:  # noqa: N802
        service = self.objects[OBJECT_KIND_SERVICE].get(request.id) or self.named(request.id)
        verb = next(verb for verb in ("pause", "resume", "promote", "rollback", "restart") if getattr(request, verb))
        self.calls.append(f"{verb} {service.spec.annotations.name}")
        return control.UpdateResponse(object=wrap(OBJECT_KIND_SERVICE, service))

    async def ApplyStack(self, request: Any, context: Any) -> Any:  # noqa: N802
        if not request.HasField("rollback"):
            return await super().ApplyStack(request, context)
        self.calls.append(f"rollback stack {request.spec.name}")
        raise FailedPrecondition("cannot roll back", "it has no earlier release")

    async def List(self, request: Any, context: Any) -> Any:  # noqa: N802
        if any(each.key == "removing" for each in request.filters):  # the fake ignores filters
            return control.ListResponse()
        return await super().List(request, context)

    def named(self, name: str) -> Service:
        return next(service for service in self.services() if service.spec.annotations.name == name)


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Recording:
    """Has the stack shop, whose file is in the current directory, and the service solo."""
    monkeypatch.chdir(tmp_path)
    fake = Recording()
    assert run(tmp_path, fake, "up", "--detach").status == 0
    fake.put(OBJECT_KIND_SERVICE, Service(id="id-solo", spec={"annotations": {"name": "solo"}}))
    return fake


@pytest.mark.parametrize(
    ("words", "call"),
    [
        ("", "rollback stack shop"),
        ("shop", "rollback stack shop"),
        ("stack.yml", "rollback stack shop"),
        ("-c stack.yml", "rollback stack shop"),
        ("--stack shop", "rollback stack shop"),
        ("shop_web", "rollback shop_web"),
        ("deployment/solo", "rollback solo"),
    ],
)
def test_rollback_takes_a_stack_or_a_service(tmp_path: Path, fake: Recording, words: str, call: str) -> None:
    """Without a name, it finds the stack as `orch up` does."""
    run(tmp_path, fake, "rollback", "--detach", *words.split())
    assert fake.calls == [call]


@pytest.mark.parametrize(
    ("words", "names"),
    [
        (["nosuch"], "orch service ls"),
        ([""], "orch ls"),
        (["deployment"], "only the name"),
        (["--stack="], "orch ls"),
        (["--stack=shop", "solo"], "--stack"),
        (["--to=1", "solo"], "--to"),
        (["-c", "stack.yml", "solo"], "more than one stack"),
    ],
)
def test_rollback_refuses_what_is_unclear(tmp_path: Path, fake: Recording, words: list[str], names: str) -> None:
    """Nothing is rolled back on a guess."""
    result = run(tmp_path, fake, "rollback", *words)
    assert (result.status, names in result.err, fake.calls) == (1, True, [])


def test_a_name_of_both_a_stack_and_a_service_needs_an_id(tmp_path: Path, fake: Recording) -> None:
    """The error has both IDs, and each works."""
    fake.put(OBJECT_KIND_SERVICE, Service(id="id-twin", spec={"annotations": {"name": "shop"}}))
    refused = run(tmp_path, fake, "rollback", "shop")
    assert (refused.status, "stack1" in refused.err, "id-twin" in refused.err) == (1, True, True)
    for identifier in ("stack1", "id-twin"):
        run(tmp_path, fake, "rollback", "--detach", identifier)
    assert fake.calls == ["rollback stack shop", "rollback shop"]


def test_a_stack_stands_for_its_services_with_a_rollout(tmp_path: Path, fake: Recording) -> None:
    """Services without a rollout are left alone, and a stack without any is an error."""
    for verb in ("pause", "resume", "promote"):
        assert run(tmp_path, fake, "rollout", verb, "shop").status == 1
    set_update_state(fake.named("shop_web"), UPDATE_STATE_UPDATING)
    assert run(tmp_path, fake, "rollout", "pause", "shop").status == 0
    set_update_state(fake.named("shop_web"), UPDATE_STATE_PAUSED)
    assert run(tmp_path, fake, "rollout", "resume", "--detach", "shop").status == 0
    assert fake.calls == ["pause shop_web", "resume shop_web"]


def test_restarting_a_stack_does_not_run_its_jobs(tmp_path: Path, fake: Recording) -> None:
    """A restart must not repeat a migration."""
    for service in fake.services():
        if service.spec.annotations.name not in ("shop_web", "solo"):
            service.spec.mode.replicated_job.SetInParent()
    assert run(tmp_path, fake, "rollout", "restart", "--detach", "shop", "deployment/solo").status == 0
    assert fake.calls == ["restart shop_web", "restart solo"]


def test_exec_explains_options_after_the_name(tmp_path: Path, fake: Recording) -> None:
    """An option in kubectl's position is not run as a program."""
    result = run(tmp_path, fake, "exec", "shop_web", "-it", "--", "sh")
    assert (result.status != 0, "orch exec -it" in result.err) == (True, True)


def test_a_service_without_a_stack_has_no_releases(tmp_path: Path, fake: Recording) -> None:
    """The error names the command that lists the service's updates."""
    result = run(tmp_path, fake, "rollout", "history", "solo")
    assert (result.status, "`orch explain solo`" in result.err) == (1, True)


@pytest.mark.parametrize(
    "words",
    [
        "down",
        "down shop",
        "down stack.yml",
        "down -c stack.yml",
        "stack down shop",
        "down --stack shop",
        "down -c other.yml --stack shop",
    ],
)
def test_down_finds_its_stack(tmp_path: Path, fake: Recording, words: str) -> None:
    """The content of a secret is not needed for that."""
    text = STACK + "secrets: {key: {file: missing}}\n"
    assert "Removing service shop_web" in run(tmp_path, fake, *words.split(), "--detach", text=text).out


@pytest.mark.parametrize("words", ["stack.yml staging.yml", "-c stack.yml -c staging.yml"])
def test_down_merges_files_as_up_does(tmp_path: Path, fake: Recording, words: str) -> None:
    """Removing a staging stack must not also remove the stack that the base file names."""
    (tmp_path / "staging.yml").write_text("name: staging\nservices: {web: {environment: {STAGE: '1'}}}\n")
    result = run(tmp_path, fake, "down", *words.split(), "--detach")
    assert re.findall(r"Using stack (\S+)", result.err) == ["staging"]
    assert result.out.count("Removing service") == 1


def test_down_warns_about_a_name_from_an_unset_variable(tmp_path: Path, fake: Recording) -> None:
    """The stack is then named after its file or directory, which the user may not have meant."""
    text = "name: ${UNSET_PROJECT}\nservices: {web: {image: nginx}}\n"
    assert "UNSET_PROJECT" in run(tmp_path, fake, "down", "--detach", text=text).err


def test_down_needs_no_variables(tmp_path: Path, fake: Recording) -> None:
    """A checkout lacks the variables that are stored with its stack."""
    text = "name: shop\nservices: {web: {image: 'nginx:${TAG:?}'}}\n"
    assert run(tmp_path, fake, "down", "--detach", text=text).status == 0
    assert not fake.services()


def test_down_asks_for_a_name_if_the_file_is_invalid(tmp_path: Path, fake: Recording) -> None:
    """Nobody has to repair a stack file in order to remove its stack."""
    result = run(tmp_path, fake, "down", text=STACK + "nonsense: [\n")
    assert result.status == 1
    assert "`orch ls`" in result.err


@pytest.mark.parametrize(
    "words",
    [["down", ""], ["down", "--stack="], ["down", "-c", ""], ["down", "shop", "stack.yml"], ["stack", "rm"]],
)
def test_an_unset_variable_removes_nothing(tmp_path: Path, fake: Recording, words: list[str]) -> None:
    """Only `orch down` without any name uses the file in the current directory."""
    result = run(tmp_path, fake, *words)
    assert (result.status, result.out) == (1, "")
    assert "Using stack" not in result.err
    assert len(fake.services()) == 3


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("stop shop", "orch stack stop shop"),
        ("start shop", "orch stack start shop"),
        ("rm shop", "orch stack rm shop"),
        ("ps shop", "orch stack ps shop"),
        ("restart shop", "orch rollout restart shop"),
        ("stop shop_web", "orch stack stop shop web"),
        ("restart shop_web", "orch service restart shop_web"),
        ("rm shop_web", "orch service rm shop_web"),
        ("stop solo", "orch scale solo=0"),
        ("start solo", "orch scale solo=1"),
    ],
)
def test_the_wrong_kind_of_object_names_the_right_command(
    tmp_path: Path, fake: Recording, line: str, command: str
) -> None:
    """The command for containers changes nothing."""
    result = run(tmp_path, fake, *line.split())
    assert (result.status, fake.calls) == (1, [])
    assert f"`{command}`" in result.err
