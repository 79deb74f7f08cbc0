"""Whatever a helper process sends or suffers, the agent gets a checked message, or an error that names the limit."""

import asyncio
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path

import pytest

from orch_agent.containers.messages import FILE_INFO_HELPER, Changes, ListChanges, PathStatus, StatPath
from orch_agent.errors import HelperDied, HelperTimedOut, RelayFailed
from orch_agent.helpers import process
from orch_agent.helpers.owners import CLUSTER, Owner
from orch_agent.helpers.process import Helper, call_helper, start_helper
from orch_agent.volumes.messages import SEND_HELPER, Send
from orch_kernel.process import stat_fields
from orch_proto import defaults
from orch_support.helper_protocol import Done, Failure, encode

INVALID = {
    "not JSON": b"\xff\n",
    "nested": b"[" * 100_000 + b"\n",
    "unknown type": b'{"type": "Other"}\n',
    "unknown field": b'{"type": "Done", "\\udc80": 1}\n',
    "unknown kind": b'{"type": "Failure", "kind": "OK", "message": ""}\n',
}
SLEEP = "exec /bin/sleep 500"
#: Prints the header of a btrfs stream and its first command, and then writes of 4,096 random bytes each.
ENDLESS_STREAM = r"""
printf 'btrfs-stream\0\1\0\0\0\0\0\0\0\1\0\0\0\0\0'
while printf '\0\20\0\0\17\0\0\0\0\0'; do /usr/bin/head -c 4096 /dev/urandom; done
"""


def shell(script: str, *, timeout_s: float = 60, is_periodic: bool = False) -> AbstractAsyncContextManager[Helper]:
    """Starts the helper of `btrfs send`, which runs any command and compresses its output."""
    request = Send(["/bin/sh", "-c", script], "/")
    return start_helper(SEND_HELPER, request, name="it", owner=Owner(), timeout_s=timeout_s, is_periodic=is_periodic)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 -- there is no event to wait for
            await asyncio.sleep(0.01)


def children(pid: int) -> list[int]:
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def is_gone(pid: int) -> bool:
    return stat_fields(pid)[:1] in ([], [b"Z"])


async def started(helper: Helper) -> tuple[int, int]:
    """Waits until the helper runs its command. Returns the PIDs of the fork server and of the command."""
    await until(lambda: helper.pid and children(helper.pid))
    return int(stat_fields(helper.pid)[1]), children(helper.pid)[0]


def test_invalid_output_is_an_error() -> None:
    """A helper handles hostile data, so it may send anything. A failure keeps its kind, and becomes valid UTF-8."""

    async def scenario() -> None:
        async with shell(SLEEP) as helper:
            for line in INVALID.values():
                helper._messages.feed_data(line)
                with pytest.raises(HelperDied, match="invalid message"):
                    await helper.receive(Done)
            helper._messages.feed_data(encode(Failure("NOT_FOUND", "no caf\udce9")))
            with pytest.raises(RelayFailed, match=r"^no caf\?$") as caught:
                await helper.receive(Done)
            assert caught.value.code == "NOT_FOUND"

    asyncio.run(scenario())


def test_a_helper_without_a_cgroup_is_limited_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has an rlimit, is the first choice of the OOM killer, and its error names the limit and the owner."""
    monkeypatch.setattr(defaults, "HELPER_MEMORY_BYTES", 48 << 20)

    def check(pid: int) -> None:
        assert resource.prlimit(pid, resource.RLIMIT_DATA)[0] == 48 << 20
        assert Path(f"/proc/{pid}/oom_score_adj").read_text() == "1000\n"

    async def scenario() -> None:
        async with shell(SLEEP) as helper:
            check((await started(helper))[1])
        request = StatPath(0, "x" * (32 << 20))
        await call_helper(FILE_INFO_HELPER, request, PathStatus, name="it", owner=Owner.of_client("team:shop"))

    with pytest.raises(RelayFailed, match=r"it ran out of memory: .* of team shop on this node is 48M") as caught:
        asyncio.run(scenario())
    assert caught.value.code == "RESOURCE_EXHAUSTED"


def test_the_limits_fit_a_small_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """No owner gets more than half of the node's memory."""
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 1 << 18, "SC_PAGE_SIZE": 4096}.get)
    assert {owner.memory_bytes for owner in (CLUSTER, Owner(), Owner("shop"))} == {512 << 20}


def test_a_large_answer_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent stops reading at the limit, and names it."""
    monkeypatch.setattr(defaults, "MESSAGE_BYTES", 1024)
    for number in range(10):
        (tmp_path / (str(number) * 200)).touch()
    with pytest.raises(RelayFailed, match="the answer of it is larger than the limit of 1K"):
        asyncio.run(
            call_helper(FILE_INFO_HELPER, ListChanges(str(tmp_path), (), []), Changes, name="it", owner=CLUSTER)
        )


@pytest.mark.parametrize("wait", ["receive", "read", "write", "exit_status"])
def test_the_deadline_ends_every_wait(wait: str) -> None:
    """However the agent waits for a silent helper, it gets an error that names the deadline."""

    async def scenario() -> None:
        async with shell(SLEEP, timeout_s=0.1) as helper:
            if wait == "read":
                await helper.read(1)
            elif wait == "exit_status":
                await helper.exit_status()
            elif wait == "write":
                await asyncio.gather(helper.write(bytes(1 << 20)), return_exceptions=True)
            await helper.receive(Done)

    with pytest.raises(HelperTimedOut, match="deadline of 100ms"):
        asyncio.run(scenario())


def test_a_helper_whose_output_nobody_reads_is_stopped() -> None:
    """The deadline also holds while the agent waits for a client, but not while it is suspended."""

    async def scenario() -> None:
        async with shell(ENDLESS_STREAM, timeout_s=0.05) as helper:
            with helper.without_deadline():
                _, command = await started(helper)
                await asyncio.sleep(0.1)
                assert await helper.read(1)
            await until(lambda: is_gone(command))

    asyncio.run(scenario())


def test_an_abandoned_helper_ends_with_its_programs() -> None:
    """A client that disconnects during a large copy leaves no process and no descriptor."""

    async def scenario() -> None:
        async with shell(ENDLESS_STREAM) as helper:
            _, command = await started(helper)
            assert await helper.read(1)
        assert is_gone(helper.pid)
        await until(lambda: is_gone(command))

    before = os.listdir("/proc/self/fd")  # noqa: PTH208
    asyncio.run(scenario())
    assert len(os.listdir("/proc/self/fd")) <= len(before)  # noqa: PTH208


def test_a_death_is_explained() -> None:
    """The error tells a kill from a crash. A fork server that has died takes its helpers along, and is replaced."""

    async def scenario() -> None:
        with pytest.raises(HelperDied, match="No module named"):
            await call_helper("orch_agent.missing", Done(), Done, name="it", owner=CLUSTER)
        async with shell(SLEEP) as helper:
            await started(helper)
            os.kill(helper.pid, signal.SIGKILL)
            with pytest.raises(HelperDied, match="it was killed"):
                await helper.wait_until_done()
        async with shell("read line") as helper:
            server, _ = await started(helper)
            os.kill(server, signal.SIGKILL)
            with pytest.raises(HelperDied, match="fork server"):
                await helper.wait_until_done()
        async with shell("true") as helper:
            await helper.wait_until_done()

    asyncio.run(scenario())


def test_periodic_work_does_not_keep_the_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle node has no fork server between its checks, and a helper outlives the server's idle time."""
    monkeypatch.setattr(process, "_PERIODIC_STAY_S", 0.0)

    async def scenario() -> None:
        async with shell("read line", is_periodic=True) as helper:
            server, _ = await started(helper)
            await helper.write(b"\n")
            await helper.wait_until_done()
        await until(lambda: is_gone(server))

    asyncio.run(scenario())


AGENT = """
import asyncio, sys
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import call_helper
from orch_agent.volumes.messages import SEND_HELPER, Send
asyncio.run(call_helper(SEND_HELPER, Send(["/bin/sleep", "500"], "/"), Send, name="it", owner=CLUSTER))
"""


def test_helpers_end_when_the_agent_is_killed() -> None:
    """Nothing would enforce their deadlines any more."""

    async def scenario(agent: subprocess.Popen[bytes]) -> None:
        family = [agent.pid]
        for _ in ("fork server", "helper", "command"):
            await until(partial(children, family[-1]))
            family += children(family[-1])
        agent.kill()
        await until(lambda: all(map(is_gone, family)))

    with subprocess.Popen([sys.executable, "-c", AGENT]) as agent:
        try:
            asyncio.run(scenario(agent))
        finally:
            agent.kill()
