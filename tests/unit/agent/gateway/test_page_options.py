"""The options of orchd for the web page."""

import os

import pytest

from orch_agent.daemon.options import read_options
from orch_agent.gateway.page_socket import PageOptions
from orch_rpc.addresses import Address


def page(monkeypatch: pytest.MonkeyPatch, line: str) -> PageOptions:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return read_options(line.split()).page


def test_the_page_is_on_loopback_unless_it_is_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Flags override variables, and the public URL takes the form of an origin."""
    assert page(monkeypatch, "") == PageOptions(Address("127.0.0.1", 2388))
    assert page(monkeypatch, "--slirp-socket /rootless").address is None
    monkeypatch.setenv("ORCHD_UI", "off")
    assert page(monkeypatch, "").address is None
    moved = page(monkeypatch, "--ui [::]:443 --ui-url https://Orch.example:443/ --ui-cert /c --ui-key /k")
    assert moved == PageOptions(Address("::", 443), "https://orch.example", ("/c", "/k"))


@pytest.mark.parametrize("line", ["--ui :", "--ui-url http://a.example", "--ui-url https://a.example/b", "--ui-key /k"])
def test_invalid_options_are_refused(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    """A public URL needs TLS and a host of its own."""
    with pytest.raises(SystemExit):
        page(monkeypatch, line)
