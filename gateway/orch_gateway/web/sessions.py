"""Resolves the web UI's session tokens to users, and notices when a session ends.

The sessions themselves are stored by the managers.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from orch import Client, OrchError, Principal, ResourceExhausted, Unauthenticated, UserRole
from orch_gateway.web.calls import Viewer
from orch_proto import defaults
from orch_support.waiting import until_tick_s


class Sessions:
    """Checks the session tokens of open browser tabs with the manager, at connection and periodically.

    Args:
        client: the gateway's own access to the cluster.
        has_certificate: whether `client` uses a user's certificate. The managers then accept only that user's sign-in
            codes and tokens.
    """

    def __init__(self, client: Client, *, has_certificate: bool) -> None:
        self._client = client
        self._has_certificate = has_certificate
        self.web_ui = client.for_web_ui().web_ui
        #: The token and user name of each open tab, keyed by the future that receives the reason when its session ends.
        self._open: dict[asyncio.Future[str], tuple[str, str]] = {}
        self._has_opened = asyncio.Event()

    async def viewer(self, token: str, address: str) -> Viewer:
        """Looks up a session token, and returns its user together with clients that act as that user.

        Raises:
            Unauthenticated: the session has ended.
        """
        (status,) = await self.web_ui.sessions([token])
        if status.reason:
            raise Unauthenticated("you are signed out", status.reason)
        session = status.session
        user = Principal(session.user, UserRole(session.role), session.team, address, session.serial)
        if self._has_certificate:
            return Viewer(user, self._client.for_web_ui(), self._client.for_web_ui())
        feed = replace(user, name=f"page:{user.team}", address="", serial="")
        return Viewer(user, self._client.for_web_ui(user), self._client.for_web_ui(feed))

    @contextmanager
    def watching(self, token: str, user: str) -> Iterator[asyncio.Future[str]]:
        """Registers an open browser tab, and yields a future that gets the reason when its session ends.

        Raises:
            ResourceExhausted: the user has too many open tabs.
        """
        if sum(name == user for _, name in self._open.values()) >= defaults.WEB_UI_USER_SOCKETS:
            raise ResourceExhausted("cannot connect", f"{user} has too many open browser tabs", "close some")
        ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._open[ended] = token, user
        self._has_opened.set()
        try:
            yield ended
        finally:
            del self._open[ended]

    async def run(self) -> None:
        """Periodically asks the manager which open tabs' sessions have ended, and notifies those tabs.

        One call per interval covers all tabs. It runs until cancelled.
        """
        while True:
            if not self._open:
                self._has_opened.clear()
                await self._has_opened.wait()
            await asyncio.sleep(until_tick_s(defaults.REVOCATION_CHECK_MS / 1000))
            if tokens := list({token for token, _ in self._open.values()}):
                with suppress(OrchError):  # without a manager, a tab can do nothing anyway
                    reasons = dict(zip(tokens, await self._end_reasons(tokens), strict=True))
                    for ended, (token, _) in self._open.items():
                        if reasons.get(token) and not ended.done():
                            ended.set_result(reasons[token])

    async def _end_reasons(self, tokens: list[str]) -> list[str]:
        try:
            return [status.reason for status in await self.web_ui.sessions(tokens, stale=True)]
        except Unauthenticated as error:  # the gateway's own certificate was rejected
            return [error.why] * len(tokens)
