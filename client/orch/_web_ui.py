"""The handle for signing in to the web UI."""

from __future__ import annotations

from collections.abc import Iterable

from orch._connection.connection import Connection
from orch_proto import ca_pb2 as ca
from orch_rpc.errors import rpc_errors


class WebUi:
    """The web UI's codes and sessions, which are valid on every manager.

    A client with a certificate reaches only the sessions of its own user.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def url(self) -> str:
        """Returns the address of the web UI on the manager that answers, or an empty string if it serves none."""
        with rpc_errors("find the web UI"):
            return (await self._connection.ca.WebUiAddress(ca.WebUiAddressRequest())).url

    async def issue_code(self, user: str = "") -> str:
        """Returns a one-time code for the caller, or for another user if the caller is an admin.

        The address that signs in with it is ``URL/#code=CODE``.

        Raises:
            NotFound: there is no such user.
        """
        with rpc_errors("get a sign-in code"):
            return (await self._connection.ca.IssueSignInCode(ca.IssueSignInCodeRequest(user=user))).code

    async def sign_in(self, code: str, address: str = "") -> str:
        """Exchanges a code for the token of a new session. `address` is the browser's, for the audit log.

        Raises:
            Unauthenticated: the code is unknown, used or expired.
        """
        with rpc_errors("sign in"):
            return (await self._connection.ca.SignIn(ca.SignInRequest(code=code, address=address))).token

    async def sessions(self, tokens: Iterable[str], *, stale: bool = False) -> list[ca.SessionStatus]:
        """Returns each token's session, or why it has ended. With `stale`, a very new one may count as ended."""
        request = ca.CheckSessionsRequest(tokens=tokens, stale=stale)
        with rpc_errors("check the session"):
            return list((await self._connection.ca.CheckSessions(request)).statuses)

    async def sign_out(self, token: str, address: str = "") -> None:
        """Ends a session, if it exists. `address` is as in `sign_in`."""
        with rpc_errors("sign out"):
            await self._connection.ca.SignOut(ca.SignOutRequest(token=token, address=address))
