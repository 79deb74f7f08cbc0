"""Addresses that become arguments of ssh."""

import asyncio
from pathlib import Path

import pytest

import orch
from orch._connection.ssh import ssh_arguments


@pytest.mark.parametrize(
    ("url", "end"),
    [
        ("ssh://node-1/", ["--", "node-1", "orch system dial-stdio"]),
        ("ssh://ann@corp@[fd00::1]:22", ["-lann@corp", "-p22", "--", "fd00::1", "orch system dial-stdio"]),
        ("ssh://node/run/x/manager.sock", ["--", "node", "orch --host /run/x/manager.sock system dial-stdio"]),
    ],
)
def test_parts_of_an_address(url: str, end: list[str]) -> None:
    """The user, the port and the socket are optional."""
    assert ssh_arguments(url)[-len(end) :] == end


@pytest.mark.parametrize(
    "rest", ["", "-oProxyCommand=x", "-F@node", "a@-F", "`x`", "$(x)@node", "a:secret@node", "node:x", "node/;x", "a\n"]
)
def test_no_address_injects_an_option_or_a_command(rest: str) -> None:
    """That holds for a context from someone else's file too."""
    with pytest.raises(orch.InvalidArgument):
        orch.find_target(f"ssh://{rest}")
    with pytest.raises(orch.InvalidArgument):
        orch.Context("imported", (f"ssh://{rest}",))


@pytest.mark.parametrize("report", ["{", "5", "{}", r'{"login": "\ud800"}', pytest.param("x" * 200_000, id="long")])
def test_a_hostile_answer_is_an_error(report: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Any other exception would also end the task that logs in again."""
    (tmp_path / "ssh").write_text(f"#!/bin/sh\nprintf '%s\\n' 'orch-dial-stdio: {report}' >&2")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    async def connect() -> None:
        async with orch.connect("ssh://node"):
            pass

    with pytest.raises(orch.Unavailable):
        asyncio.run(connect())
