"""The options of orchd for the web UI."""

import os

import pytest

from orch_agent.daemon.options import read_options
from orch_agent.gateway.web_ui_socket import WebUiOptions
from orch_rpc.addresses import Address


def web_ui(monkeypatch: pytest.MonkeyPatch, line: str) -> WebUiOptions:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return read_options(line.split()).web_ui


def test_the_web_ui_is_on_loopback_unless_it_is_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Flags override variables, and the public URL takes the form of an origin."""
    assert web_ui(monkeypatch, "") == WebUiOptions(Address("127.0.0.1", 2388))
    assert web_ui(monkeypatch, "--slirp-socket /rootless").address is None
    monkeypatch.setenv("ORCHD_UI", "off")
    assert web_ui(monkeypatch, "").address is None
    moved = web_ui(monkeypatch, "--ui [::]:443 --ui-url https://Orch.example:443/ --ui-cert /c --ui-key /k")
    assert moved == WebUiOptions(Address("::", 443), "https://orch.example", ("/c", "/k"))


@pytest.mark.parametrize("line", ["--ui :", "--ui-url http://a.example", "--ui-url https://a.example/b", "--ui-key /k"])
def test_invalid_options_are_refused(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    """A public URL needs TLS and a host of its own."""
    with pytest.raises(SystemExit):
        web_ui(monkeypatch, line)
