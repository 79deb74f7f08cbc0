"""The requests that `orch build` and the `build:` key of stack files produce."""

import argparse
import io
from pathlib import Path

import pytest

from orch import InvalidArgument
from orch._builds.inputs import local_inputs
from orch_cli.commands.image import build as command
from orch_cli.commands.image.build import configure
from orch_cli.errors import CliError, UsageError
from orch_model.builds.spec import Build
from support.building import request_of
from support.compose.loading import load, problems


def parse_request(*words: str) -> Build:
    """Returns the build that the arguments describe."""
    parser = argparse.ArgumentParser()
    configure(parser)
    return command.build_spec(parser.parse_intermixed_args(words))


def test_without_a_path_the_current_directory_is_built(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without arguments, the local Dockerfile is built untagged. Each -t adds a name."""
    monkeypatch.chdir(tmp_path)
    assert (parse_request().context, parse_request().image) == (str(tmp_path), "")
    build = parse_request("-t", "a:1", "x", "--tag=b:2", "--network", "none", "--platform", "linux/amd64", "--no-cache")
    reported = build.options["network"], build.options["platform"]
    assert (build.image, build.tags, *reported) == (
        "a:1",
        ["b:2"],
        "none",
        "linux/amd64",
    )
    assert (build.context, build.options["no_cache"]) == (str(tmp_path / "x"), True)


def test_dockerfile_from_any_path_or_stdin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """--file accepts standard input, or a path relative to the working directory or the context."""
    (tmp_path / "context/in").mkdir(parents=True)
    (tmp_path / "My.Dockerfile").write_text("FROM one\n")
    (tmp_path / "context/in/Dockerfile").write_text("FROM two\n")
    monkeypatch.chdir(tmp_path)
    for path, reported in {
        "My.Dockerfile": (str(tmp_path / "My.Dockerfile"), "FROM one\n"),
        "context/in/Dockerfile": ("in/Dockerfile", "FROM two\n"),
        "in/Dockerfile": ("in/Dockerfile", "FROM two\n"),
    }.items():
        sent = request_of(parse_request("context", "-f", path))
        assert (sent["file"], sent["dockerfile"]) == reported
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"FROM other\n")))
    assert request_of(parse_request("context", "-f", "-"))["dockerfile"] == "FROM other\n"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"FROM alone\n")))
    exclusive = parse_request("-")
    assert (exclusive.context, request_of(exclusive)["dockerfile"]) == ("", "FROM alone\n")
    with pytest.raises(UsageError):
        parse_request("-", "-f", "Dockerfile")
    for missing in ("none", "context"):
        with pytest.raises(InvalidArgument):
            request_of(parse_request("context", "-f", missing))


def test_rare_options_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hosts, limits, caches, contexts and entitlements are parsed, and malformed values are rejected."""
    build = parse_request(
        *("--add-host", "db:10.0.0.1", "--shm-size", "1m", "--ulimit", "nofile=1:2", "--ulimit", "nproc=3"),
        *("--cache-from", "type=registry,ref=a:1", "--no-cache-filter", "one,two", "--allow", "security.insecure"),
        *("--build-context", "src=/src", "--build-context", "base=docker-image://b:1", "--pull"),
    )
    assert build.named == {"src": "/src", "base": "docker-image://b:1"}
    assert build.options == {
        "hosts": {"db": "10.0.0.1"},
        "shm_bytes": 1 << 20,
        "ulimits": {"nofile": [1, 2], "nproc": [3, 3]},
        "cache_from": ["a:1"],
        "no_cache_stages": ["one", "two"],
        "allow": ["security.insecure"],
        "pull": True,
    }
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    for words in (
        *("--add-host x", "--shm-size much", "--ulimit nofile", "--ulimit nofile=a", "--cache-from type=gha"),
        *("--build-context x", "--build-context x=ftp://y"),
    ):
        with pytest.raises(UsageError):
            parse_request(*words.split())
    for agent in ("default", "a=/nowhere", "a=/etc/hosts"):
        with pytest.raises(InvalidArgument, match=f"--ssh {agent}"), local_inputs(parse_request("--ssh", agent)):
            pass


def test_pushes_and_caches_are_read() -> None:
    """Docker's forms of a cache give its name. Other types and options are refused by name, as a flag."""
    build = parse_request(
        *("--push", "--platform", "amd64,arm64", "--platform", "386", "--cache-to", "type=inline"),
        *("--cache-to", "type=registry,ref=r/a:1,mode=max,image-manifest=true", "--cache-to", "r/b"),
    )
    assert (build.push, build.platforms, build.cache_to) == (True, ["amd64", "arm64", "386"], ["r/a:1", "r/b"])
    for text, named in {"type=gha": "gha", "type=registry": "ref", "type=registry,ref=a,what=1": "what"}.items():
        with pytest.raises(UsageError, match=f"--cache-to {text}") as refusal:
            parse_request("--cache-to", text)
        assert named in str(refusal.value).partition(text)[2]


def test_secrets_come_from_files_and_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """--secret reads src=, env=, or the variable or file named by its ID. Printing the request hides secrets."""
    (tmp_path / "f").write_bytes(b"from-file")
    monkeypatch.setenv("TOKEN", "from-env")
    monkeypatch.chdir(tmp_path)
    build = parse_request(
        "--secret", "id=a,src=f", "--secret", "id=b,env=TOKEN", "--secret", "id=TOKEN", "--secret", "id=f"
    )
    assert build.secrets == {"a": b"from-file", "b": b"from-env", "TOKEN": b"from-env", "f": b"from-file"}
    assert "from-" not in repr(build)
    for words in ("src=f", "id=a,src=f,env=TOKEN", "id=a,env=MISSING_VARIABLE", "id=a,what=b", "id=missing"):
        with pytest.raises(CliError):
            parse_request("--secret", words)


def test_source_date_epoch_is_forwarded(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in docker buildx, SOURCE_DATE_EPOCH in the environment becomes a build argument."""
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1700000000")
    assert parse_request().options["build_args"] == {"SOURCE_DATE_EPOCH": "1700000000"}
    assert parse_request("--build-arg", "SOURCE_DATE_EPOCH=5").options["build_args"] == {"SOURCE_DATE_EPOCH": "5"}


def test_stack_file_supports_all_build_options() -> None:
    """Every key of `build:` reaches the request, including the content of the stack's secrets."""
    text = """
services:
  a:
    build:
      context: .
      network: none
      platforms: [linux/amd64]
      secrets: [one, {source: one, target: two}]
      tags: ['x:1']
      labels: {k: v}
      cache_from: [y, 'type=registry,ref=z:1']
      cache_to: ['type=registry,ref=z:1,mode=max', 'type=local,dest=x']
      no_cache_filter: [first]
      additional_contexts: {src: ../src, base: 'docker-image://debian:12', other: 'service:b'}
      extra_hosts: ['db:10.0.0.1']
      shm_size: 1m
      ulimits: {nofile: {soft: 1, hard: 2}, nproc: 3}
      entitlements: [security.insecure]
      pull: true
  b: {build: ./b}
secrets: {one: {environment: TOKEN}}
"""
    build = load(text, env={"TOKEN": "t0ken"}).builds[0]
    assert build.tags == ("x:1",)
    assert build.secrets == {"one": b"t0ken", "two": b"t0ken"}
    assert build.named == {
        "src": "/src",
        "base": "docker-image://debian:12",
        "other": "docker-image://shop_b:latest",
    }
    assert build.options == {
        "network": "none",
        "platform": "linux/amd64",
        "labels": {"k": "v"},
        "cache_from": ["y", "z:1"],
        "cache_to": ["z:1"],
        "no_cache_stages": ["first"],
        "hosts": {"db": "10.0.0.1"},
        "shm_bytes": 1 << 20,
        "ulimits": {"nofile": [1, 2], "nproc": [3, 3]},
        "allow": ["security.insecure"],
        "pull": True,
    }


@pytest.mark.parametrize(
    ("build", "message"),
    [
        ("{context: ., secrets: [none]}", "'none' is not defined"),
        ("{context: ., secrets: [ext]}", "is not available to the build"),
        ("{context: ., additional_contexts: {a: 'ftp://x'}}", "expected a directory"),
        ("{context: ., additional_contexts: {a: 'service:x'}}", "there is no service 'x'"),
        ("{context: ., entitlements: [all]}", "is not a valid entitlement"),
    ],
)
def test_invalid_build_options_are_reported(build: str, message: str) -> None:
    """Unusable secrets, contexts and entitlements are reported as errors in the stack file."""
    found = problems(f"services: {{a: {{build: {build}}}}}\nsecrets: {{ext: {{external: true}}}}\n")
    assert message in found[0]


@pytest.mark.parametrize("build", [".", "{context: .}"])
def test_service_is_built_for_its_platform(build: str) -> None:
    """`platform` is the target of the build in both forms of `build`."""
    loaded = load(f"services: {{a: {{platform: linux/386, build: {build}}}}}")
    assert loaded.builds[0].options["platform"] == "linux/386"
