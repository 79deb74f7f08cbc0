"""Which other nodes do not answer: new connections go elsewhere long before the managers miss a node.

A node asks those that its tasks speak with, by ICMP, which the kernel there answers. Who has never answered is not
judged: there may be a firewall. The managers alone decide what becomes of tasks.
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
#: Questions in a row without an answer, each of several packets, after which a node counts as silent.
MISSES: Final = 2
_TRIES: Final = 3
#: Nodes that are asked; in a larger cluster those of the lowest addresses.
MAX_ASKED: Final = 256


class Answers:
    """Who has answered, and who does no longer. Pure."""

    def __init__(self) -> None:
        self._missed: Counter[str] = Counter()

    def take(self, asked: Collection[str], answered: Collection[str]) -> frozenset[str]:
        """One round of questions; returns the silent ones of those asked."""
        known = {*self._missed, *answered} & set(asked)
        self._missed = Counter({address: 0 if address in answered else self._missed[address] + 1 for address in known})
        return frozenset(address for address, misses in self._missed.items() if misses >= MISSES)


class PeerWatch:
    """Asks again and again.

    Args:
        peers: gives the data-path addresses of the nodes in question.
        changed: told who is silent, whenever that has changed.
    """

    def __init__(self, peers: Callable[[], Collection[str]], changed: Callable[[frozenset[str]], None]) -> None:
        self._peers = peers
        self._changed = changed
        self._answers = Answers()
        self._silent: frozenset[str] = frozenset()

    async def watch(self) -> None:
        """Until cancelled."""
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
