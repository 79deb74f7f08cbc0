"""No client can take all of a node's streams or threads."""

import asyncio
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

from orch_agent.client_threads import run_for_client
from orch_proto import defaults
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_support.fair_share import FairPermits


def take_all(permits: FairPermits, held: ExitStack, client: str) -> int:
    count = 0
    with suppress(OverflowError):
        while count < 1000:
            held.enter_context(permits.acquire(client, OverflowError()))
            count += 1
    return count


def test_permits_remain_for_others_and_for_administrators() -> None:
    """Each greedy client gets half of what is left, none gets the reserve, and released permits return."""
    permits = FairPermits(32)
    for _ in range(2):
        with ExitStack() as held:
            assert [take_all(permits, held, client) for client in (*"abcdef", "")] == [12, 6, 3, 2, 1, 0, 8]


def test_cancelled_calls_keep_their_threads() -> None:
    """A client gets no fresh threads by hanging up, and other clients do not wait for it."""
    release, started = threading.Event(), threading.Barrier(defaults.CLIENT_THREADS + 1, timeout=30)

    def block() -> None:
        started.wait()
        release.wait(30)

    async def scenario() -> None:
        calls = [asyncio.create_task(run_for_client("a", block)) for _ in range(defaults.CLIENT_THREADS)]
        await asyncio.to_thread(started.wait)
        while calls:
            calls.pop().cancel()
        await asyncio.sleep(0)
        waiting = asyncio.create_task(run_for_client("a", release.is_set))
        assert not await run_for_client("b", release.is_set)
        release.set()
        assert await waiting

    asyncio.run(scenario())


def test_a_client_has_one_thread_for_cpu_bound_calls() -> None:
    """They run one after the other, and delay neither the client's other calls nor those of other clients."""
    release = threading.Event()

    async def scenario() -> None:
        first = asyncio.create_task(run_for_client("d", lambda: release.wait(30), is_cpu_bound=True))
        second = asyncio.create_task(run_for_client("d", release.is_set, is_cpu_bound=True))
        await asyncio.sleep(0)
        assert not await run_for_client("d", release.is_set)
        assert not await run_for_client("e", release.is_set, is_cpu_bound=True)
        release.set()
        assert await asyncio.gather(first, second) == [True, True]

    asyncio.run(scenario())


def test_a_team_has_one_share() -> None:
    """A team gets no more permits through further members or services with a socket."""
    members = [("sam", "shop"), ("sue", "shop"), ("task:shop_a.1", "shop"), ("bob", "blog")]
    callers = [Caller(CallerKind.USER, name, user_role=UserRole.DEPLOY, team=team) for name, team in members]
    permits = FairPermits(32)
    with ExitStack() as held:
        assert [take_all(permits, held, caller.share) for caller in callers] == [12, 0, 0, 6]


@pytest.mark.slow
def test_orchd_raises_its_limit_of_open_files() -> None:
    """The shares of a node's streams need more descriptors than the usual soft limit."""
    script = """
import atexit, resource
from orch_agent.orchd import main
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1024))
atexit.register(lambda: print(resource.getrlimit(resource.RLIMIT_NOFILE)))
main()
"""
    assert subprocess.check_output([sys.executable, "-c", script, "--help"]).endswith(b"(1024, 1024)\n")


def test_calls_that_follow_each_other_share_threads() -> None:
    """Removing a hundred tasks does not start a hundred threads."""

    async def threads() -> set[threading.Thread]:
        return {await run_for_client("c", threading.current_thread) for _ in range(100)}

    assert len(asyncio.run(threads())) <= defaults.CLIENT_THREADS
