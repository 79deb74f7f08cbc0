"""Which users of the web UI share a feed."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from orch import LocalSockets, Principal, UserRole
from orch_gateway.web.feed import Feeds


def test_users_with_different_rights_never_share_a_feed(tmp_path: Path) -> None:
    """A user with the role deploy but no team must not get what the manager has sent to a reader."""
    users = [Principal("anna", role) for role in UserRole]
    users += [Principal("anna", UserRole.DEPLOY, team) for team in ("shop", "shop-")]

    async def scenario() -> None:
        feeds, sockets = Feeds(), LocalSockets(tmp_path)
        async with AsyncExitStack() as pages:
            opened = [await pages.enter_async_context(feeds.shared(user, sockets.client(user))) for user in users]
            assert len(set(map(id, opened))) == len(users)

    asyncio.run(scenario())
