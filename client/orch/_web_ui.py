"""The `client.web_ui` handle, for signing in to the web UI."""

from collections.abc import Iterable

from orch._connection.connection import Connection
from orch_proto import ca_pb2 as ca
from orch_rpc.errors import rpc_errors


class WebUi:
    """Manages the web UI's sign-in codes and sessions, which are valid on every manager.

    A client that authenticates with a certificate can access only the sessions of its own user.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def url(self) -> str:
        """Returns the URL of the web UI on the connected manager, or an empty string if it serves no web UI."""
        with rpc_errors("find the web UI"):
            return (await self._connection.ca.WebUiAddress(ca.WebUiAddressRequest())).url

    async def issue_code(self, user: str = "") -> str:
        """Issues a one-time code for signing in to the web UI as the caller, or as `user` for an administrator.

        To sign in, open ``URL/#code=CODE`` in a browser.

        Raises:
            NotFound: there is no such user.
        """
        with rpc_errors("get a sign-in code"):
            return (await self._connection.ca.IssueSignInCode(ca.IssueSignInCodeRequest(user=user))).code

    async def sign_in(self, code: str, address: str = "") -> str:
        """Exchanges a sign-in code for a new web UI session, and returns the session's token.

        `address` is the browser's address, for the audit log.

        Raises:
            Unauthenticated: the code is unknown, used or expired.
        """
        with rpc_errors("sign in"):
            return (await self._connection.ca.SignIn(ca.SignInRequest(code=code, address=address))).token

    async def sessions(self, tokens: Iterable[str], *, stale: bool = False) -> list[ca.SessionStatus]:
        """Looks up session tokens, and returns for each token either its session or the reason why it has ended.

        With `stale`, the manager answers from its own copy of the state, so a very new session may be reported as
        ended.
        """
        request = ca.CheckSessionsRequest(tokens=tokens, stale=stale)
        with rpc_errors("check the session"):
            return list((await self._connection.ca.CheckSessions(request)).statuses)

    async def sign_out(self, token: str, address: str = "") -> None:
        """Ends the web UI session with this token, if it exists. `address` is the browser's, for the audit log."""
        with rpc_errors("sign out"):
            await self._connection.ca.SignOut(ca.SignOutRequest(token=token, address=address))
