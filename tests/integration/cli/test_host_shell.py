"""The root shell of `orch node add`, with a stand-in for ssh that runs the remote command on this machine."""

import asyncio
import os
from pathlib import Path

import pytest

from orch_cli.errors import CliError
from orch_cli.hosts import shell as shell_module
from orch_cli.hosts.shell import piped, root_shell
from orch_support.cancellation import TaskGroup

pytestmark = pytest.mark.needs("root")


@pytest.fixture(autouse=True)
def _noisy_ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ssh").write_text("#!/bin/sh\nprintf 'welcome\\nno newline'\nexec sh\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")


def test_only_a_scripts_own_output_is_returned() -> None:
    """Data arrives unchanged, and neither a failure nor a very long line ends the session."""

    async def scenario() -> None:
        async with root_shell("host") as shell:
            assert await shell.run(piped("it's $(not) `run`", "cat"), "echo") == ["it's $(not) `run`"]
            with pytest.raises(CliError, match=r"cannot fail on host: red\\u0007;"):
                await shell.run(r"printf '\033[31mred\007' >&2; exit 3", "fail")
            assert (await shell.run("printf %0200000d 0; echo; echo end", "flood"))[-1] == "end"

    asyncio.run(scenario())


def test_a_download_arrives_unchanged(tmp_path: Path) -> None:
    """A script that fails halfway gives its error instead of the first half, and a host cannot send without end."""
    data = os.urandom(1 << 20)
    (tmp_path / "data").write_bytes(data)

    async def scenario() -> None:
        async with root_shell("host") as shell:
            assert await shell.download(f"cat {tmp_path}/data; echo noise >&2", "read", len(data)) == data
            with pytest.raises(CliError, match="cannot read on host: broken;"):
                await shell.download(f"cat {tmp_path}/data; echo broken >&2; exit 1", "read", len(data))
            assert await shell.run("echo next", "echo") == ["next"]
            with pytest.raises(CliError, match="more than 1000 bytes"):
                await shell.download(f"cat {tmp_path}/data", "read", 1000)

    asyncio.run(scenario())


def test_a_script_waits_for_the_one_before_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A repeated command must not run the installer while an interrupted one still does."""
    # Other tests take the usual lock too.
    monkeypatch.setattr(shell_module, "_RUN", shell_module._RUN.replace("/root", str(tmp_path)))
    os.mkfifo(started := tmp_path / "started")
    is_waiting = f'grep -q -- "-> FLOCK .*:$(stat -c %i {tmp_path}) " /proc/locks'
    script = f"echo >{started}; until {is_waiting} || [ -e {tmp_path}/log ]; do :; done; echo first >>{tmp_path}/log"

    async def scenario() -> None:
        async with root_shell("host") as first, root_shell("host") as second, TaskGroup() as group:
            group.create_task(first.run(script, "wait"))
            await asyncio.to_thread(started.read_text)
            await second.run(f"echo second >>{tmp_path}/log", "follow")

    asyncio.run(scenario())
    assert (tmp_path / "log").read_text().split() == ["first", "second"]
    assert "waiting for an earlier installation" in capsys.readouterr().err
