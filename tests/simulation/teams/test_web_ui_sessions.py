"""The lifetimes of the web UI's codes and sessions, on a virtual clock."""

import asyncio
from pathlib import Path

import pytest

from orch_manager.ca.web_ui_sessions import WebUiSessionService
from orch_proto import ca_pb2 as ca
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from orch_rpc.errors import Unauthenticated
from support.simulation.cluster import SimulatedCluster


class JumpingClock:
    now_ms = 1_000_000

    def unix_ms(self) -> int:
        return self.now_ms

    def monotonic_s(self) -> float:
        return self.now_ms / 1000


def test_codes_and_sessions_expire(tmp_path: Path) -> None:
    """A code is used once even in a race, both end on time, and neither piles up in the store."""

    async def scenario(cluster: SimulatedCluster) -> None:
        clock = JumpingClock()
        service = WebUiSessionService(cluster.store, clock, tmp_path)

        async def issue() -> str:
            calling_as(LOCAL)
            return (await service.IssueSignInCode(ca.IssueSignInCodeRequest(), None)).code

        async def sign_in(code: str) -> str:
            calling_as(LOCAL)
            return (await service.SignIn(ca.SignInRequest(code=code), None)).token

        async def reason(token: str) -> str:
            calling_as(LOCAL)
            return (await service.CheckSessions(ca.CheckSessionsRequest(tokens=[token]), None)).statuses[0].reason

        code, late = await issue(), await issue()
        raced = await asyncio.gather(*(sign_in(code) for _ in range(5)), return_exceptions=True)
        (token,) = (each for each in raced if isinstance(each, str))
        assert await reason("") == "the session has ended", "an unused code has no token yet"
        clock.now_ms += defaults.SIGN_IN_CODE_MS
        with pytest.raises(Unauthenticated):
            await sign_in(late)
        assert await reason(token) == ""
        clock.now_ms += defaults.WEB_UI_SESSION_MS
        assert await reason(token) == "the session has expired"
        await issue()
        assert len(cluster.store.all(Cluster)[0].web_ui_sessions) == 1

    async def run() -> None:
        cluster = SimulatedCluster(1, nodes=1)
        await cluster.start()
        try:
            await scenario(cluster)
        finally:
            await cluster.finish()

    asyncio.run(run())
