"""The node's registry configuration: mirrors, certificate authorities and credentials."""

import base64
import json
from pathlib import Path

import pytest

from orch_images.registry import credentials
from orch_images.registry.credentials import Credentials
from orch_images.registry.errors import SettingsInvalid
from orch_images.registry.settings import RegistryEndpoint, read_settings


def test_settings_determine_endpoints(tmp_path: Path) -> None:
    """Mirrors come first. Plain HTTP is allowed only for insecure and loopback registries."""
    path = tmp_path / "registries.yml"
    path.write_text(
        "docker.io: {mirrors: [https://mirror.example/hub/]}\n"
        "own.example:5000: {ca: /etc/own.pem}\nold.example: {insecure: true}\n"
    )
    found = read_settings(path)
    assert found.endpoints("docker.io") == (
        RegistryEndpoint("https://mirror.example/hub", registry="mirror.example"),
        RegistryEndpoint("https://registry-1.docker.io", registry="docker.io"),
    )
    assert found.endpoints("own.example:5000") == (
        RegistryEndpoint("https://own.example:5000", ca="/etc/own.pem", registry="own.example:5000"),
    )
    assert [item.url for item in found.endpoints("old.example")] == ["https://old.example", "http://old.example"]
    assert [item.url for item in found.endpoints("127.0.0.1:5000")] == [
        "https://127.0.0.1:5000",
        "http://127.0.0.1:5000",
    ]
    assert [item.url for item in found.endpoints("10.0.0.1:5000")] == ["https://10.0.0.1:5000"]


def test_missing_file_gives_defaults(tmp_path: Path) -> None:
    """Without a configuration file, registries are contacted over TLS."""
    assert read_settings(tmp_path / "none.yml").endpoints("a.example") == (
        RegistryEndpoint("https://a.example", registry="a.example"),
    )


@pytest.mark.parametrize(
    "text",
    ["[]", "a: [", "a/b: {}", "a: {mirror: x}", "a: {mirrors: x}", "a: {mirrors: [ftp://x]}", "a: {insecure: maybe}"],
)
def test_invalid_file_is_rejected(tmp_path: Path, text: str) -> None:
    """A mistake causes an error that names the file instead of a silent fallback."""
    path = tmp_path / "registries.yml"
    path.write_text(text)
    with pytest.raises(SettingsInvalid, match=r"registries\.yml"):
        read_settings(path)


def login_file(tmp_path: Path, document: object) -> Path:
    path = tmp_path / "config.json"
    path.write_text(json.dumps(document))
    return path


def test_credentials_are_read_from_docker_config(tmp_path: Path) -> None:
    """Lookup is by host, and supports the legacy docker.io key and identity tokens."""
    pair = base64.b64encode(b"ann:se:cret").decode()
    path = login_file(
        tmp_path,
        {"auths": {"a.example": {"auth": pair}, "https://index.docker.io/v1/": {"auth": "", "identitytoken": "T"}}},
    )
    assert credentials.find("a.example", path) == Credentials("ann", "se:cret")
    assert credentials.find("docker.io", path) == Credentials(identity_token="T")
    assert credentials.find("b.example", path) is None
    assert credentials.find("b.example", tmp_path / "none.json") is None
    assert "cret" not in repr(credentials.find("a.example", path))


def test_credential_helper_is_called(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The helper gets the registry on standard input. An unknown registry is not an error."""
    helper = tmp_path / "docker-credential-test"
    script = """#!/bin/sh
read host
[ "$host" = a.example ] || exit 1
echo '{"Username":"ann","Secret":"s"}'
"""
    helper.write_text(script)
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    path = login_file(tmp_path, {"credsStore": "test"})
    assert credentials.find("a.example", path) == Credentials("ann", "s")
    assert credentials.find("b.example", path) is None
    with pytest.raises(SettingsInvalid, match="not a valid program name"):
        credentials.find("a.example", login_file(tmp_path, {"credsStore": "../evil"}))
    with pytest.raises(SettingsInvalid, match="cannot run"):
        credentials.find("a.example", login_file(tmp_path, {"credsStore": "missing"}))


@pytest.mark.parametrize(
    "document", [[], {"auths": {"a.example": {"auth": "%%%"}}}, {"auths": {"a.example": {"auth": "YW5u"}}}]
)
def test_invalid_credentials_file_is_rejected(tmp_path: Path, document: object) -> None:
    """Unreadable credentials cause an error instead of being ignored."""
    with pytest.raises(SettingsInvalid):
        credentials.find("a.example", login_file(tmp_path, document))
