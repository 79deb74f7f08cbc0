"""Detects unresponsive nodes, so that new connections avoid them long before the managers mark them down.

A node pings its peers, the nodes that its tasks communicate with. A peer that has never replied is ignored until the
leader marks it down, because a firewall may block ICMP. Only the managers decide what happens to tasks.

A slow link also makes a peer unresponsive ("silent"). So unresponsive peers get additional pings with a timeout of
several seconds. A peer that does not answer those either counts as lost, and the proxy aborts its open requests to that
peer's tasks.
"""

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
#: The number of pings to a peer that is already unresponsive. It leaves four seconds for a reply to the first.
_PATIENT_TRIES: Final = 20
#: How many peers each round pings, in rotation. Up to as many peers that have missed replies are pinged in addition.
MAX_PEERS: Final = 256


class PeerLiveness:
    """Chooses which peer nodes to ping in each round, and decides from missed replies which are unresponsive.

    Only peers that have replied at least once, or that are marked down, can become unresponsive. Performs no I/O.
    """

    def __init__(self) -> None:
        self._has_replied: set[str] = set()
        self._missed: Counter[str] = Counter()
        self._waiting: list[str] = []

    def next_round(self, peers: Callable[[], Collection[str]]) -> list[str]:
        """Returns the addresses to ping in this round: the next peers in rotation, and peers that missed replies.

        `peers` returns all current peers, and is called only when a rotation has finished.
        """
        if not self._waiting:
            current = set(peers())
            self._waiting = list(current)
            self._has_replied &= current
            self._missed = Counter({address: count for address, count in self._missed.items() if address in current})
        turn, self._waiting = self._waiting[:MAX_PEERS], self._waiting[MAX_PEERS:]
        fewest_misses_first = sorted(self._missed, key=lambda address: self._missed[address])
        return list(dict.fromkeys(turn + fewest_misses_first[:MAX_PEERS]))

    def record_round(
        self, targets: Collection[str], answered: Collection[str], down: Collection[str] = ()
    ) -> frozenset[str]:
        """Records which of the pinged `targets` have answered, and returns all peers that are now unresponsive.

        `down` has the peers that the leader has marked down.
        """
        self._has_replied.update(answered)
        for address in targets:
            should_reply = address in self._has_replied or address in down
            if should_reply and address not in answered:
                self._missed[address] += 1
            else:
                self._missed.pop(address, None)
        return frozenset(address for address, misses in self._missed.items() if misses >= MAX_MISSES)


class PeerMonitor:
    """Pings the node's peers periodically, and reports which of them are unresponsive or lost.

    Args:
        peers: returns the data-path addresses to ping.
        down: returns the peers that the leader has marked down.
        changed: called with the set of unresponsive peers whenever it changes.
    """

    def __init__(
        self,
        peers: Callable[[], Collection[str]],
        down: Callable[[], Collection[str]],
        changed: Callable[[frozenset[str]], None],
    ) -> None:
        self._peers = peers
        self._down = down
        self._changed = changed
        self._liveness = PeerLiveness()
        self._silent: frozenset[str] = frozenset()
        #: For each unresponsive peer, when it became unresponsive or last sent a late reply, on the monotonic clock.
        self._heard_s: dict[str, float] = {}
        self._has_silent = asyncio.Event()

    async def watch(self) -> None:
        """Pings the peers about once a second, and reports changes of the unresponsive set. Runs until cancelled."""
        targets: Collection[str] = ()
        while True:
            await asyncio.sleep(PING_INTERVAL_S if targets else until_tick_s(PING_INTERVAL_S))
            targets = self._liveness.next_round(self._peers)
            if not targets and not self._silent:
                continue
            answered = await asyncio.to_thread(_ping, targets)
            silent = self._liveness.record_round(targets, answered, self._down())
            if silent != self._silent:
                log.info("network.unresponsive_peers_changed", before=sorted(self._silent), now=sorted(silent))
                self._silent = silent
                self._heard_s = {peer: self._heard_s.get(peer, time.monotonic()) for peer in silent}
                self._has_silent.set()
                self._changed(silent)

    async def watch_silent(self, changed: Callable[[frozenset[str]], None]) -> None:
        """Pings the unresponsive peers with a long timeout, to find those that are lost. Runs until cancelled.

        A peer is lost once it has sent no reply for `PEER_LOST_MS`. `changed` is called with the set of lost peers
        whenever that set changes.
        """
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
