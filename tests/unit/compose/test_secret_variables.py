"""Secrets as variables and the journald driver, in stack files, flags and Docker's format."""

import pytest

from orch import edit_stack
from orch_docker.documents import Document
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_spec_document
from orch_proto.specs_pb2 import ServiceSpec
from support.cli.running import built
from support.compose.loading import as_stored, load, problems

STACK = "secrets: {key: {file: key}}\nservices:\n  web:\n    image: web\n    %s\n"
USE = "x-orch: {secret_environment: {KEY: key}}"


@pytest.mark.parametrize(
    ("setting", "data", "reason"),
    [
        (USE, "hunter2\0", "contains a NUL byte"),
        (USE, "hunter2" * 10_000, "larger than 64 KiB"),
        (f"{USE}\n    environment: [KEY=1]", "x", "is set again"),
        ("x-orch: {secret_environment: {KEY: hunter2}}", "x", "there is no such secret"),
        ("x-orch: {secret_environment: {'A B': key}}", "x", "not a valid variable name"),
        ("x-orch: {secret_environment: {PATH: key}}", "x", "PATH cannot come from a secret"),
        ("logging: {driver: journald, options: {tag: '{{.Nme}}'}}", "x", "unknown placeholder"),
    ],
    ids=range(7),
)
def test_a_wrong_value_is_refused_with_its_line(setting: str, data: str, reason: str) -> None:
    """The error never quotes the secret."""
    (problem,) = problems(STACK % setting, files={"key": data})
    assert "a.yml:5" in problem
    assert reason in problem
    assert "hunter2" not in problem


def test_variables_survive_an_edit_and_an_update_by_docker() -> None:
    """Docker's client cannot see them, so it cannot drop them."""
    stack = edit_stack(as_stored(load(STACK % USE, files={"key": "x"}))).spec
    assert stack.kept_secrets == ["shop_key"]
    document = service_spec_document(stack.services[0])
    document["TaskTemplate"]["ContainerSpec"]["Env"] = ["A=1"]
    updated, _ = read_service_spec(Document(document), stack.services[0])
    assert [use.variable for use in updated.task.container.secret_env] == ["KEY"]


def test_flags_add_replace_and_remove_variables() -> None:
    """Files and variables share the flags. A bare name removes both."""

    def uses(spec: ServiceSpec) -> list[str]:
        container = spec.task.container
        variables = (f"{use.variable}={use.secret_name}" for use in container.secret_env)
        return [*(use.secret_name for use in container.secrets), *variables]

    stored = built("--secret a --secret a,type=env,target=A --secret source=b,type=env web")
    assert uses(stored) == ["a", "A=a", "b=b"]
    assert built("web", stored) == stored
    assert uses(built("web --secret-add c,type=env,target=A", stored)) == ["a", "A=c", "b=b"]
    assert uses(built("web --secret-rm a,type=env,target=A", stored)) == ["a", "b=b"]
    assert uses(built("web --secret-rm a", stored)) == ["b=b"]
