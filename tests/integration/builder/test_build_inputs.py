"""Git contexts and SSH keys are prepared on the client when a build starts."""

import os
import subprocess
from pathlib import Path

import pytest

from orch import InvalidArgument
from orch._builds.inputs import local_inputs
from orch_model.builds.spec import Build
from support.building import request_of
from support.compose.loading import load


def build_of(text: str) -> Build:
    """Returns the build that a service's `build` attribute describes."""
    return load(f"services: {{a: {{build: {text}}}}}").builds[0]


def test_git_contexts_are_checked_out(tmp_path: Path, serving_git: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """URL#REF:DIRECTORY becomes a temporary directory, and links in the repository cannot leave it."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    work = tmp_path / "served"
    (work / "app").mkdir(parents=True)
    (work / "app/Other").write_text("FROM scratch\n")
    (work / "out").symlink_to(tmp_path)
    (work / "Dockerfile").symlink_to(work / "app/Other")
    commit_all(work)
    url = f"{serving_git}/.git"
    build = build_of(f"{{context: '{url}#v1:app', dockerfile: Other, additional_contexts: {{all: '{url}'}}}}")
    with local_inputs(build) as local:
        assert request_of(local)["dockerfile"] == "FROM scratch\n"
        assert sorted(path.name for path in Path(local.directories["all"]).iterdir()) == ["Dockerfile", "app", "out"]
    assert not Path(local.context).exists()
    for fragment, message in {"#none": "git says", "#v1:out": "out is not in", "": "Dockerfile is not in"}.items():
        with pytest.raises(InvalidArgument) as raised, local_inputs(build_of(f"'{url}{fragment}'")):
            pass
        assert message in raised.value.why


@pytest.mark.needs("ssh-agent")
def test_key_file_is_served_by_a_temporary_agent(tmp_path: Path) -> None:
    """The key is needed only for building, and its agent exits with the build."""
    build = build_of(f"{{ssh: {{deploy: {tmp_path}/key}}}}")
    with pytest.raises(InvalidArgument, match="deploy="), local_inputs(build):
        pass
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    with local_inputs(build) as local:
        keys = subprocess.check_output(["ssh-add", "-L"], env={**os.environ, "SSH_AUTH_SOCK": local.agents["deploy"]})
    assert keys.split()[1] == (tmp_path / "key.pub").read_bytes().split()[1]
    assert not Path(local.agents["deploy"]).exists()


def commit_all(work: Path) -> None:
    """Turns a directory into a repository that a plain web server can serve."""
    for command in ("init -q -b main", "add .", "commit -qm 1", "tag v1", "update-server-info"):
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b.c", *command.split()], cwd=work, check=True)


def test_kept_git_directory_has_no_password(tmp_path: Path, serving_git: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The token in a context's URL must not end up in the image."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    (tmp_path / "served").mkdir()
    (tmp_path / "served/Dockerfile").write_text("FROM scratch\n")
    commit_all(tmp_path / "served")
    url = serving_git.replace("//", "//me:s3cret=@") + "/private/.git"
    with local_inputs(build_of(f"{{context: '{url}', args: [BUILDKIT_CONTEXT_KEEP_GIT_DIR=1]}}")) as local:
        assert serving_git.removeprefix("http://") in Path(local.context, ".git/config").read_text()
        assert not [
            path for path in Path(local.context).rglob("*") if path.is_file() and b"s3cret" in path.read_bytes()
        ]


@pytest.mark.parametrize("name", [".dockerignore", "Dockerfile.dockerignore"])
def test_ignore_files_stay_inside(tmp_path: Path, serving_git: str, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """A repository cannot make the client read its own files as patterns, or remove another repository."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    work, canary = tmp_path / "served", tmp_path / "own/.git/canary"
    for file in (work / "Dockerfile", canary):
        file.parent.mkdir(parents=True)
        file.touch()
    (work / name).symlink_to(canary)
    (work / "own").symlink_to(tmp_path / "own")
    commit_all(work)
    with pytest.raises(InvalidArgument) as raised, local_inputs(build_of(f"'{serving_git}/.git'")):
        pass
    assert name in raised.value.why
    assert canary.exists()
