"""Encodes log records, snapshot manifests and membership changes for storage in etcd.

Membership actions and suffrages are stored by the names of their enum members, so those names must not change.
"""

import json
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from orch_consensus.datastore import Member, MembershipAction, MembershipChange, Suffrage
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.membership import Membership, SnapshotMeta

#: The header of a record: the term of its entries, and the term of the entry before them.
_RECORD = struct.Struct(">QQ")
#: The header of an entry: its kind, and the length of its data.
_ENTRY = struct.Struct(">BI")


@dataclass(frozen=True, slots=True)
class Record:
    """A batch of consecutive log entries from one term, which is stored under a single etcd key."""

    entries: Sequence[Entry]
    #: The term of the entry before this record. A mismatch shows that the log was rewritten (Raft paper, section 5.3).
    previous_term: int

    def to_bytes(self) -> bytes:
        """Encodes the record. The entries' indexes are left out, because the etcd key holds the first index."""
        chunks = [_RECORD.pack(self.entries[0].term, self.previous_term)]
        for entry in self.entries:
            chunks += (_ENTRY.pack(entry.kind, len(entry.data)), entry.data)
        return b"".join(chunks)

    @classmethod
    def from_bytes(cls, index: int, data: bytes) -> Record:
        """Decodes the record whose first entry has this index."""
        term, previous_term = _RECORD.unpack_from(data)
        entries: list[Entry] = []
        end = _RECORD.size
        while end < len(data):
            kind, length = _ENTRY.unpack_from(data, end)
            start = end + _ENTRY.size
            end = start + length
            entries.append(Entry(index + len(entries), term, EntryKind(kind), data[start:end]))
        return cls(entries, previous_term)


@dataclass(frozen=True, slots=True)
class SnapshotManifest:
    """The description of a snapshot in etcd, whose data is split into parts under separate keys."""

    meta: SnapshotMeta
    #: A random name in the keys of the parts, which distinguishes them from the parts of an interrupted attempt.
    name: str
    #: The number of parts. A new cluster's snapshot has none.
    parts: int

    def to_bytes(self) -> bytes:
        """Encodes the manifest."""
        meta = self.meta
        members = [_member_fields(member) for member in meta.membership.members]
        removed = sorted(meta.membership.removed_ids)
        return json.dumps([meta.index, meta.term, members, removed, self.name, self.parts]).encode()

    @classmethod
    def from_bytes(cls, data: bytes) -> SnapshotManifest:
        """Decodes a manifest."""
        index, term, members, removed, name, parts = json.loads(data)
        membership = Membership(tuple(map(_member, members)), frozenset(removed))
        return cls(SnapshotMeta(index, term, membership), name, parts)


def encode_change(change: MembershipChange) -> bytes:
    """Encodes the data of a MEMBERSHIP entry."""
    return json.dumps([change.action.name, _member_fields(change.member)]).encode()


def decode_change(data: bytes) -> MembershipChange:
    """Decodes the data of a MEMBERSHIP entry."""
    action, member = json.loads(data)
    return MembershipChange(MembershipAction[action], _member(member))


def _member_fields(member: Member) -> list[Any]:
    return [member.raft_id, member.node_id, member.address, member.suffrage.name]


def _member(fields: list[Any]) -> Member:
    raft_id, node_id, address, suffrage = fields
    return Member(raft_id, node_id, address, Suffrage[suffrage])
