"""Compose's predefined variables work as in Compose, or cause a warning."""

import json
import shlex
from pathlib import Path

import pytest

import orch
from orch_cli.main import main

STACK = """
services:
  web: {image: "web:${V:-none}-${W:-none}"}
  a: {image: a, profiles: [a]}
  b: {image: b, profiles: [b]}
"""
FILES = {
    "compose.yaml": STACK,
    "sub/x.yml": STACK,
    "sub/.env": "V=sub\nW=sub\nCOMPOSE_PROFILES=b",
    "other.yml": "services: {other: {image: other}}",
    "named.yml": "name: key\nservices: {web: {image: 'web:${COMPOSE_PROJECT_NAME}'}}",
    "a.env": "V=a\nCOMPOSE_PROFILES=a",
    "file.env": "COMPOSE_FILE=other.yml",
    "name.env": "COMPOSE_PROJECT_NAME=new",
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shop/sub").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "shop")
    for name, text in FILES.items():
        Path(name).write_text(text)


def prepare(shell: str, dotenv: str) -> dict[str, str]:
    """Writes `.env`, and returns the environment."""
    Path(".env").write_text("\n".join(dotenv.split()))
    return dict(word.split("=") for word in shlex.split(shell))


#: The environment, `.env` and the options; then the name and the images that `docker compose config` gives.
AS_IN_COMPOSE = [
    ("COMPOSE_PROFILES=' a , b,unknown'", "", "", "shop a b web:none-none"),
    ("", "COMPOSE_PROFILES=*", "", "shop a b web:none-none"),
    ("COMPOSE_PROFILES=", "COMPOSE_PROFILES=a", "", "shop web:none-none"),
    ("COMPOSE_PROFILES=a", "", "--profile b", "shop b web:none-none"),
    ("COMPOSE_PROFILES=a", "", "--profile=", "shop web:none-none"),
    ("", "COMPOSE_PROFILES=b", "--env-file a.env", "shop a web:a-none"),
    ("COMPOSE_FILE=other.yml:compose.yaml", "", "", "shop other web:none-none"),
    ("COMPOSE_FILE=other.yml", "", "-c compose.yaml", "shop web:none-none"),
    ("", "V=top COMPOSE_FILE=sub/x.yml,other.yml COMPOSE_PATH_SEPARATOR=,", "", "sub b other web:top-sub"),
    ("", "", "--env-file file.env", "shop other"),
    ("COMPOSE_ENV_FILES=sub/.env,a.env", "V=top", "", "shop a web:a-sub"),
    ("COMPOSE_ENV_FILES=sub/.env", "", "--env-file a.env", "shop a web:a-none"),
    ("", "COMPOSE_ENV_FILES=a.env", "", "shop web:none-none"),
    ("COMPOSE_DISABLE_ENV_FILE=1", "V=top COMPOSE_FILE=other.yml", "", "shop web:none-none"),
    ("COMPOSE_DISABLE_ENV_FILE=false", "V=top", "", "shop web:top-none"),
    ("COMPOSE_DISABLE_ENV_FILE=1", "", "--env-file a.env", "shop a web:a-none"),
    ("", "V=top COMPOSE_DISABLE_ENV_FILE=1 COMPOSE_PROFILES=a", "", "shop a web:none-none"),
]


@pytest.mark.parametrize("case", AS_IN_COMPOSE)
def test_same_result_as_compose(
    case: tuple[str, str, str, str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Options come before the environment, and that before env files. The Python client agrees with the command."""
    shell, dotenv, options, expected = case
    for name, value in prepare(shell, dotenv).items():
        monkeypatch.setenv(name, value)
    assert main(["stack", "config", "--format", "json", *options.split()]) == 0
    document = json.loads(capsys.readouterr().out)
    assert [document["name"], *sorted(item["image"] for item in document["services"].values())] == expected.split()
    if not options:
        assert orch.check_stack()[0] == document


@pytest.mark.parametrize(
    ("shell", "dotenv", "warning"),
    [
        ("", "COMPOSE_REMOVE_ORPHANS=1", "--prune"),
        ("", "COMPOSE_CONVERT_WINDOWS_PATHS=true", "COMPOSE_CONVERT_WINDOWS_PATHS"),
        ("DOCKER_DEFAULT_PLATFORM=linux/arm64", "", "platform:"),
        ("COMPOSE_PROFILES=typo", "", "no service has the profile 'typo'"),
    ],
)
def test_surprises_are_reported(shell: str, dotenv: str, warning: str) -> None:
    """A variable without effect causes a warning."""
    loaded = orch.load_stack(environment=prepare(shell, dotenv))
    assert warning in "\n".join(map(str, loaded.warnings))


def test_harmless_variables_cause_no_warning() -> None:
    """Warnings are only for what changes the result."""
    environment = prepare("COMPOSE_REMOVE_ORPHANS=0 COMPOSE_ANSI=never", "COMPOSE_FILE=other.yml")
    assert not orch.load_stack(environment=environment).warnings


@pytest.mark.parametrize("variable", ["COMPOSE_FILE", "COMPOSE_ENV_FILES", "COMPOSE_DISABLE_ENV_FILE"])
def test_invalid_value_names_its_variable(variable: str) -> None:
    """The user may not know that the variable is set."""
    with pytest.raises(orch.InvalidArgument, match=variable):
        orch.load_stack(environment={variable: "nonsense"})


def test_project_name_keeps_its_meaning() -> None:
    """Unlike in Compose, `name:` wins and the variable keeps its value, so no stack or volume is renamed."""
    environment = {"COMPOSE_PROJECT_NAME": "variable"}
    for option, name, warning in (("", "key", "--stack variable"), ("option", "option", "${STACK}")):
        document, warnings = orch.check_stack("named.yml", name=option, environment=environment)
        assert (document["name"], document["services"]["web"]["image"]) == (name, "web:variable")
        assert warning in str(warnings[0])


def test_development_files_do_not_replace_the_stack_file() -> None:
    """A `.env` that selects other files for Compose does not change what is deployed from `stack.yml`."""
    Path("stack.yml").write_text("services: {live: {image: live}}")
    document, warnings = orch.check_stack(environment=prepare("", "COMPOSE_FILE=other.yml"))
    assert set(document["services"]) == {"live"}
    assert "COMPOSE_FILE" in str(warnings[0])
    document, _ = orch.check_stack(environment=prepare("", "COMPOSE_FILE=./stack.yml:other.yml"))
    assert set(document["services"]) == {"live", "other"}


def test_override_file_is_reported() -> None:
    """Compose would merge it, and orch does not."""
    Path("compose.override.yml").write_text("services: {}")
    assert "-c compose.yaml -c compose.override.yml" in str(orch.load_stack(environment={}).warnings[0])
