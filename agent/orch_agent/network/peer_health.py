"""Detects unresponsive nodes, so that new connections avoid them long before the managers mark them down.

A node pings the nodes that its tasks communicate with. A peer that has never replied is ignored, because a firewall may
block ICMP. Only the managers decide what happens to tasks.

A slow link also makes a peer unresponsive. So such peers get further pings, whose replies may take seconds. A peer
that answers none of these either is lost, and the proxy ends its open requests to it.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from orch_agent.network import probe_packets
from orch_proto import defaults
from orch_support import loggers
from orch_support.waiting import until_tick_s

log = loggers.get("network")
PING_INTERVAL_S: Final = 1.0
#: A node counts as unresponsive after this many consecutive failed rounds of several packets each.
MAX_MISSES: Final = 2
_TRIES: Final = 3
#: A reply to the first of these may take four seconds.
_PATIENT_TRIES: Final = 20
#: This many peers have their turn in each round. At most as many of those that have missed replies are added.
MAX_PEERS: Final = 256


class PeerLiveness:
    """Chooses the peers to ping, and counts the missed replies of those that have replied before. Performs no I/O."""

    def __init__(self) -> None:
        self._has_replied: set[str] = set()
        self._missed: Counter[str] = Counter()
        self._waiting: list[str] = []

    def next_round(self, peers: Callable[[], Collection[str]]) -> list[str]:
        """Returns the peers to ping. `peers` is only called once all of them have had their turn."""
        if not self._waiting:
            current = set(peers())
            self._waiting = list(current)
            self._has_replied &= current
            self._missed = Counter({address: count for address, count in self._missed.items() if address in current})
        turn, self._waiting = self._waiting[:MAX_PEERS], self._waiting[MAX_PEERS:]
        fewest_misses_first = sorted(self._missed, key=lambda address: self._missed[address])
        return list(dict.fromkeys(turn + fewest_misses_first[:MAX_PEERS]))

    def record_round(self, targets: Collection[str], answered: Collection[str]) -> frozenset[str]:
        """Records a round of pings and returns the unresponsive peers."""
        self._has_replied.update(answered)
        for address in answered:
            self._missed.pop(address, None)
        self._missed.update(self._has_replied.intersection(targets).difference(answered))
        return frozenset(address for address, misses in self._missed.items() if misses >= MAX_MISSES)


class PeerMonitor:
    """Pings peers periodically.

    Args:
        peers: returns the data-path addresses to ping.
        changed: called with the set of unresponsive peers whenever it changes.
    """

    def __init__(self, peers: Callable[[], Collection[str]], changed: Callable[[frozenset[str]], None]) -> None:
        self._peers = peers
        self._changed = changed
        self._liveness = PeerLiveness()
        self._silent: frozenset[str] = frozenset()
        #: When each unresponsive peer became so or last sent a late reply, on the monotonic clock.
        self._heard_s: dict[str, float] = {}
        self._has_silent = asyncio.Event()

    async def watch(self) -> None:
        """Runs until cancelled."""
        targets: Collection[str] = ()
        while True:
            await asyncio.sleep(PING_INTERVAL_S if targets else until_tick_s(PING_INTERVAL_S))
            targets = self._liveness.next_round(self._peers)
            if not targets and not self._silent:
                continue
            silent = self._liveness.record_round(targets, await asyncio.to_thread(_ping, targets))
            if silent != self._silent:
                log.info("network.unresponsive_peers_changed", before=sorted(self._silent), now=sorted(silent))
                self._silent = silent
                self._heard_s = {peer: self._heard_s.get(peer, time.monotonic()) for peer in silent}
                self._has_silent.set()
                self._changed(silent)

    async def watch_silent(self, changed: Callable[[frozenset[str]], None]) -> None:
        """Calls `changed` with the set of lost peers whenever it changes. Runs until cancelled."""
        lost: frozenset[str] = frozenset()
        while True:
            if not self._silent and not lost:
                self._has_silent.clear()
                await self._has_silent.wait()
            await asyncio.sleep(PING_INTERVAL_S)
            targets = sorted(self._silent, key=lambda peer: (peer in lost, self._heard_s[peer]))[:MAX_PEERS]
            answered = await asyncio.to_thread(_ping, targets, _PATIENT_TRIES)
            now_s = time.monotonic()
            self._heard_s.update(dict.fromkeys(answered & self._silent, now_s))
            asked = lost.union(targets) & self._silent
            overdue = frozenset(peer for peer in asked if now_s - self._heard_s[peer] >= defaults.PEER_LOST_MS / 1000)
            if overdue != lost:
                log.info("network.lost_peers_changed", before=sorted(lost), now=sorted(overdue))
                lost = overdue
                changed(lost)


def _ping(addresses: Collection[str], tries: int = _TRIES) -> set[str]:
    packets = [probe_packets.Packet(address, probe_packets.SMALL_BYTES) for address in addresses]
    return {packet.address for packet in probe_packets.ping(packets, tries=tries)}
