"""Topics, the versioned streams of service endpoints that nodes subscribe to, and the index of subscriptions."""

import base64
import hashlib
from collections import Counter, deque
from collections.abc import Collection, Hashable, Iterable
from compression import zstd
from itertools import count, pairwise, takewhile
from typing import Final, NamedTuple

from orch_manager.dispatcher.endpoints import Row
from orch_proto.dispatcher_pb2 import EndpointBatch, Renumbering, RowNode, ServiceEndpoints
from orch_rpc.batching import by_size

#: Sets the size limit of a topic's change log, which is about twice the size of a snapshot. A node that is further
#: behind is better served by a snapshot.
_LOG_BYTES_PER_ENTRY: Final = 64
_SHORTEST_LOG_BYTES: Final = 16 * 1024
#: How many results of `Topic._renumbering` are cached. Nodes that attach together all need the same result, so a few
#: are enough.
_RENUMBERINGS: Final = 4
_DIGEST_BYTES: Final = 15


class _Encoded(NamedTuple):
    """A snapshot or change of a topic, as compressed messages (frames) that bring a node to `version`."""

    version: int
    frames: list[bytes]
    #: Extra frames for the nodes that enforce access rules. They follow `frames` in the same assignment set, and
    #: replace service headers with the forms that include protected routes.
    protected_frames: list[bytes]

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.frames + self.protected_frames))


class Audiences:
    """A two-way index of subscriptions: which nodes have an interest in which network, object or group of services.

    A detached node keeps its interests until `forget` is called.
    """

    def __init__(self) -> None:
        self._nodes: dict[Hashable, set[str]] = {}
        self._interests: dict[str, set[Hashable]] = {}

    def of(self, interests: Iterable[Hashable]) -> set[str]:
        """Returns the IDs of the nodes that subscribe to any of these interests."""
        return set().union(*(self._nodes.get(interest, ()) for interest in interests))

    def note(self, node_id: str, interest: Hashable, *, has: bool) -> None:
        """Subscribes a node to an interest, such as a network ID, or unsubscribes it if `has` is false."""
        if has:
            self._nodes.setdefault(interest, set()).add(node_id)
            self._interests.setdefault(node_id, set()).add(interest)
        elif interest in self._interests.get(node_id, ()):
            self._interests[node_id].remove(interest)
            self._nodes[interest].remove(node_id)
            if not self._nodes[interest]:
                del self._nodes[interest]

    def forget(self, node_id: str) -> None:
        """Removes all of a node's subscriptions."""
        for interest in list(self._interests.get(node_id, ())):
            self.note(node_id, interest, has=False)
        self._interests.pop(node_id, None)


class Topic:
    """A versioned set of service endpoints, overlay peers or node addresses that a group of nodes subscribes to.

    A topic keeps a snapshot and a bounded log of changes. Each is encoded once for all subscribers.

    Args:
        number: identifies the topic during this leader's term.
        audience: a node subscribes to the topic if it has any of these interests, such as a network ID.
    """

    def __init__(self, number: int, audience: frozenset[str]) -> None:
        self.number = number
        self.audience = audience
        self.version = 0
        #: The IDs of the services in the topic. `need_peers` has the services for which subscribers also need the table
        #: of peers.
        self.service_ids: set[str] = set()
        self.need_peers: set[str] = set()
        #: The topic's current contents, each entry an encoded `EndpointBatch`. Protobuf merges concatenated messages,
        #: so the joined entries form one batch.
        self._entries: dict[Hashable, bytes] = {}
        #: The handles (short numeric IDs) of rows by (service, task, network), and of nodes by (ID, address).
        self._handles: dict[tuple[str, str, str], int] = {}
        self._node_handles: dict[tuple[str, str], int] = {}
        self._next_handle = count(1)
        self._rows_on: Counter[tuple[str, str]] = Counter()
        #: The uncommitted changes: new entries in `_added`, and removals and state changes in `_changes`.
        self._added: list[bytes] = []
        self._changes = EndpointBatch()
        #: The encoded headers that only nodes which enforce access rules receive, by service ID. `_added_protected` has
        #: those that are not committed yet.
        self._protected: dict[str, bytes] = {}
        self._added_protected: dict[str, bytes] = {}
        #: The changes that lead from version `_log_start` to the current version.
        self._log: deque[_Encoded] = deque()
        self._log_start = self._log_bytes = 0
        self._snapshot: _Encoded | None = None
        self._snapshot_credit_bytes = 0
        #: The sum of the hashes of all rows and peers, which does not depend on the order of their changes.
        self._hash_sum = 0
        #: Cached results of `_renumbering` by digest, for nodes that still have the same rows and peers from an earlier
        #: session.
        self._renumberings: dict[str, _Encoded] = {}

    def set_header(self, header: ServiceEndpoints, protected: ServiceEndpoints | None = None) -> None:
        """Adds a service to the topic, or replaces its header, which is everything except its tasks' endpoint rows.

        Nodes that enforce access rules receive `protected` instead, if it is given.
        """
        service_id = header.service_id
        self.service_ids.add(service_id)
        self._add(service_id, EndpointBatch(services=[header]))
        if protected is None:
            self._drop_protected(service_id)
        else:
            entry = EndpointBatch(services=[protected]).SerializeToString()
            self._protected[service_id] = self._added_protected[service_id] = entry

    def _drop_protected(self, service_id: str) -> None:
        self._protected.pop(service_id, None)
        self._added_protected.pop(service_id, None)

    def remove_service(self, service_id: str, rows: Iterable[Row]) -> None:
        """Removes a service from the topic, together with `rows`, which must be all of its endpoint rows."""
        for row in rows:
            self._remove_row(row)
        del self._entries[service_id]
        self._drop_protected(service_id)
        self.service_ids.remove(service_id)
        self.need_peers.discard(service_id)
        self._changes.removed_services.append(service_id)

    def set_row(self, old: Row | None, new: Row | None) -> None:
        """Adds, replaces or removes an endpoint row in the topic.

        `old` is None to add a row, and `new` is None to remove it.

        If only the row's state changes, nodes receive just the row's numeric handle and the new state.
        """
        if old and new and old._replace(state=new.state) == new:
            handle = self._handles[new.key]
            self._hash_sum += _hash(new) - _hash(old)
            self._entries[handle] = self._row_entry(handle, new).SerializeToString()
            self._changes.states[handle] = new.state
            return
        if new:  # count the new row first, so that a node whose only row is replaced keeps its handle
            self._rows_on[new.node] += 1
            if new.node not in self._node_handles:
                handle = self._node_handles[new.node] = next(self._next_handle)
                node_id, address = new.node
                self._add(handle, EndpointBatch(nodes=[RowNode(handle=handle, id=node_id, address=address)]))
        if old:
            self._changes.removed.append(self._remove_row(old))
        if new:
            handle = self._handles[new.key] = next(self._next_handle)
            self._hash_sum += _hash(new)
            self._add(handle, self._row_entry(handle, new))

    def set_peer(self, address: str, key: bytes | None) -> None:
        """Sets the WireGuard key of the overlay peer at a data-path address, or removes the peer if `key` is None."""
        entry = EndpointBatch(peers={address: key or b""})
        before = self._entries.get(address)
        if key is None and before:
            del self._entries[address]
            self._changes.removed_peers.append(address)
        elif key is not None and before != entry.SerializeToString():
            self._add(address, entry)
        self._hash_sum += _hash(self._entries.get(address)) - _hash(before)

    def set_node_address(self, address: str, *, is_used: bool) -> None:
        """Adds an address to the topic's list of the nodes' addresses, or removes it if no node uses it any more."""
        key = ("node address", address)
        before = self._entries.get(key)
        if before and not is_used:
            del self._entries[key]
            self._changes.removed_node_addresses.append(address)
        elif is_used and not before:
            self._add(key, EndpointBatch(node_addresses=[address]))
        self._hash_sum += _hash(self._entries.get(key)) - _hash(before)

    def _row_entry(self, handle: int, row: Row) -> EndpointBatch:
        entry = EndpointBatch()
        added = entry.rows.add(handle=handle, state=row.state, service_id=row.service_id, network_id=row.network_id)
        added.node = self._node_handles[row.node]
        added.endpoint.MergeFromString(row.endpoint)
        return entry

    def _add(self, key: Hashable, entry: EndpointBatch) -> None:
        self._entries[key] = entry.SerializeToString()
        self._added.append(self._entries[key])

    def _remove_row(self, row: Row) -> int:
        self._rows_on[row.node] -= 1
        if not self._rows_on[row.node]:
            node_handle = self._node_handles.pop(row.node)
            self._changes.removed.append(node_handle)
            del self._rows_on[row.node], self._entries[node_handle]
        handle = self._handles.pop(row.key)
        self._hash_sum -= _hash(row)
        del self._entries[handle]
        return handle

    def commit(self) -> bool:
        """Commits the pending changes as a new version of the topic, and returns whether there were any."""
        changes, self._changes = self._changes.SerializeToString(), EndpointBatch()
        if not self._added and not changes:
            return False
        self.version += 1
        logged = self._encode([changes, *self._added], self._added_protected, after=self.version - 1)
        self._added, self._added_protected = [], {}
        self._log.append(logged)
        self._log_bytes += logged.size_bytes
        self._snapshot_credit_bytes -= logged.size_bytes
        while self._log_bytes > max(_SHORTEST_LOG_BYTES, _LOG_BYTES_PER_ENTRY * len(self._entries)):
            dropped = self._log.popleft()
            self._log_start = dropped.version
            self._log_bytes -= dropped.size_bytes
        if self._snapshot and (self._snapshot_credit_bytes < 0 or self._snapshot.version < self._log_start):
            self._snapshot = None
        return True

    def since(
        self, version: int | None, *, with_access_rules: bool = False, digests: Collection[str] = ()
    ) -> list[bytes]:
        """Returns the compressed messages that bring a node from `version` to the topic's current version.

        They start with a snapshot if the node has no version, or is further behind than the change log reaches.

        Args:
            version: the last version that the node has received in this session, or None.
            with_access_rules: whether the node enforces access rules, and so receives protected routes.
            digests: the digests of the topics that the node still has from an earlier session. If one matches, the rows
                are not sent again.
        """
        steps: list[_Encoded] = []
        if version is None or version < self._log_start:
            start = self._renumbering(digests) or self._full_snapshot()
            version, steps = start.version, [start]
        newer = list(takewhile(lambda logged: logged.version > version, reversed(self._log)))
        frames = []
        for step in (*steps, *reversed(newer)):
            frames += step.frames
            if with_access_rules:
                frames += step.protected_frames
        return frames

    def _full_snapshot(self) -> _Encoded:
        if self._snapshot is None:
            self._snapshot = self._encode(self._entries.values(), self._protected, after=None)
            # The snapshot is reused until the changes that must be sent after it reach a quarter of its size.
            self._snapshot_credit_bytes = self._snapshot.size_bytes // 4
        return self._snapshot

    def _renumbering(self, digests: Collection[str]) -> _Encoded | None:
        """Returns a short snapshot for a reconnecting node that already has the topic's rows and peers, or else None.

        The snapshot has only the service headers and the rows' new handles. It applies if one of the node's `digests`
        matches the current version or a cached recent version. The first node that reaches a new leader usually has the
        current rows. The result is then cached for all other nodes, whatever changes before they arrive.
        """
        for digest, encoded in self._renumberings.items():
            if digest in digests and encoded.version >= self._log_start:
                return encoded
        digest = self._digest()
        if digest not in digests:
            return None
        handles = [handle for table in (self._node_handles, self._handles) for _, handle in sorted(table.items())]
        steps = [after - before for before, after in pairwise([0, *handles])]
        entries = [EndpointBatch(renumbering=Renumbering(steps=steps)).SerializeToString()]
        entries += [self._entries[service_id] for service_id in self.service_ids]
        if len(self._renumberings) >= _RENUMBERINGS:
            del self._renumberings[next(iter(self._renumberings))]
        self._renumberings[digest] = self._encode(entries, self._protected, after=None)
        return self._renumberings[digest]

    def _digest(self) -> str:
        """Returns a digest of the topic's current rows and peers. It is short, because every batch includes it."""
        return base64.b64encode(hashlib.sha256(b"%x" % self._hash_sum).digest()[:_DIGEST_BYTES]).decode()

    def _encode(self, entries: Iterable[bytes], protected: dict[str, bytes], *, after: int | None) -> _Encoded:
        protected_frames = self._frames(protected.values(), after=self.version) if protected else []
        return _Encoded(self.version, self._frames(entries, after=after), protected_frames)

    def _frames(self, entries: Iterable[bytes], *, after: int | None) -> list[bytes]:
        frames = []
        parts = list(by_size(entries, len)) or [[]]  # even an empty topic must send its version
        for part in parts:
            head = EndpointBatch(topic=self.number, after=after, version=self.version, digest=self._digest())
            frames.append(zstd.compress(b"".join([head.SerializeToString(), *part]), level=1))
            after = self.version
        return frames


def _hash(entry: Row | bytes | None) -> int:
    return int.from_bytes(hashlib.sha256(repr(entry).encode()).digest()) if entry else 0
