"""The loop that promotes and removes members never keeps the event loop to itself."""

import asyncio
from types import SimpleNamespace
from typing import Any

from orch_consensus.errors import ProposalQueueFull
from orch_manager.members.changes import MembershipChanger
from orch_manager.members.reconciler import MembershipReconciler
from orch_manager.store.watch import ChangeFeed
from support.simulation.virtual_time import run


def test_a_change_that_is_refused_at_once_is_not_repeated_at_once() -> None:
    """Each attempt wakes the loop. Without a pause, the transfer of leadership that causes the refusal never ends."""
    datastore: Any = SimpleNamespace(status=lambda: SimpleNamespace(peers=(), members=()))
    store: Any = SimpleNamespace(datastore=datastore, signal=lambda *kinds: ChangeFeed().signal(kinds))
    changes = MembershipChanger(datastore)
    attempts = 0

    class Refused(MembershipReconciler):
        async def _reconcile(self) -> None:
            nonlocal attempts
            attempts += 1
            assert attempts < 100, "the loop spins"
            changes.on_attempt()
            raise ProposalQueueFull("a leadership transfer is in progress")

    async def scenario() -> None:
        running = asyncio.create_task(Refused(store, changes, store).run())
        await asyncio.sleep(1)
        assert not running.done(), running.exception()
        running.cancel()

    run(scenario())
    assert attempts > 1
