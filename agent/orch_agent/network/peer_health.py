"""Detects unresponsive nodes, so that new connections avoid them long before the managers mark them down.

A node pings the nodes that its tasks communicate with. A peer that has never replied is ignored, because a firewall may
block ICMP. Only the managers decide what happens to tasks.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from orch_agent.network import probe_packets
from orch_model.support import logs

log = logs.get("network")
ASK_EVERY_S: Final = 1.0
#: A node counts as unresponsive after this many consecutive failed rounds of several packets each.
MISSES: Final = 2
_TRIES: Final = 3
#: The maximum number of peers to ping. In a larger cluster the lowest addresses are chosen.
MAX_ASKED: Final = 256


class Answers:
    """Counts the missed replies of peers that have replied before. Performs no I/O."""

    def __init__(self) -> None:
        self._missed: Counter[str] = Counter()

    def take(self, asked: Collection[str], answered: Collection[str]) -> frozenset[str]:
        """Records a round of pings and returns the unresponsive peers."""
        known = {*self._missed, *answered} & set(asked)
        self._missed = Counter({address: 0 if address in answered else self._missed[address] + 1 for address in known})
        return frozenset(address for address, misses in self._missed.items() if misses >= MISSES)


class PeerWatch:
    """Pings peers periodically.

    Args:
        peers: returns the data-path addresses to ping.
        changed: called with the set of unresponsive peers whenever it changes.
    """

    def __init__(self, peers: Callable[[], Collection[str]], changed: Callable[[frozenset[str]], None]) -> None:
        self._peers = peers
        self._changed = changed
        self._answers = Answers()
        self._silent: frozenset[str] = frozenset()

    async def watch(self) -> None:
        """Runs until cancelled."""
        while True:
            await asyncio.sleep(ASK_EVERY_S)
            asked = sorted(self._peers())[:MAX_ASKED]
            if not asked and not self._silent:
                continue
            silent = self._answers.take(asked, await asyncio.to_thread(_ask, asked))
            if silent != self._silent:
                log.info("network.silent_nodes", before=sorted(self._silent), now=sorted(silent))
                self._silent = silent
                self._changed(silent)


def _ask(addresses: Collection[str]) -> set[str]:
    questions = [probe_packets.Packet(address, probe_packets.SMALL_BYTES) for address in addresses]
    return {packet.address for packet in probe_packets.ping(questions, tries=_TRIES)}
