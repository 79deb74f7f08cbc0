"""The names of a cluster's keys in etcd, and the encryption of their values.

_meta/state          the format, and the IDs of this state and of its cluster; never changes
_meta/term           the latest term; signed
_meta/leader         the leader's ID and term, under its lease; the fence of all that it writes
_meta/alive/ID       one for each running manager, under its lease
_meta/probe/ID       a follower asks the leader to show that it is running
_meta/snapshot       the manifest of the latest snapshot; encrypted
_meta/written        the index and term of the last entry; signed
_log/INDEX           a record, under the index of its first entry; encrypted
_snapshot/INDEX/...  the parts of a snapshot; encrypted
"""

import contextlib
import hmac
from pathlib import Path

from cryptography.exceptions import InvalidTag

from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.keys import KEY_ID_BYTES, SALT_BYTES, Keyring, new_salt
from orch_etcd.records import SnapshotManifest
from orch_proto import etcd_pb2 as etcd
from orch_proto.datastore_pb2 import DatastoreAccess

#: Each value has a key of its own, derived from a random salt, so the nonce can be constant.
_NONCE = bytes(12)
_KEY_FILE = Path("data.key")
RESTORE_ADVICE = (
    "restore a backup with `orch cluster restore`. First try to save a current one from the memory of a manager "
    "that has not restarted: `orch --stale backup save FILE`"
)


class Keyspace:
    """The keys below one prefix."""

    def __init__(self, access: DatastoreAccess) -> None:
        self.prefix = access.spec.prefix
        self.state_id = access.state_id
        self._keyring = Keyring.parse(access.encryption_key, _KEY_FILE)
        #: What all keys start with.
        self.root = f"{self.prefix}_".encode()
        self.meta = self.root + b"meta/"
        self.state = self.meta + b"state"
        self.term = self.meta + b"term"
        self.leader = self.meta + b"leader"
        self.alive = self.meta + b"alive/"
        self.probes = self.meta + b"probe/"
        self.manifest = self.meta + b"snapshot"
        #: The last of the meta keys, so that a watch on the others can leave out the one that changes with each write.
        self.written = self.meta + b"written"
        self.log = self.root + b"log/"
        self.snapshots = self.root + b"snapshot/"

    def alive_key(self, raft_id: int) -> bytes:
        """Returns the key that shows that a manager is running."""
        return b"%s%d" % (self.alive, raft_id)

    def probe(self, raft_id: int) -> bytes:
        """Returns the key of a follower's probe."""
        return b"%s%d" % (self.probes, raft_id)

    def record(self, index: int) -> bytes:
        """Returns the key of the record that starts at an index."""
        return b"%s%016x" % (self.log, index)

    def snapshots_at(self, index: int) -> bytes:
        """Returns what the keys of all snapshots at an index start with."""
        return b"%s%016x/" % (self.snapshots, index)

    def parts(self, manifest: SnapshotManifest) -> bytes:
        """Returns what the keys of a snapshot's parts start with."""
        return b"%s%s/" % (self.snapshots_at(manifest.meta.index), manifest.name.encode())

    def part(self, manifest: SnapshotManifest, number: int) -> bytes:
        """Returns the key of one part of a snapshot."""
        return b"%s%06x" % (self.parts(manifest), number)

    def sign(self, key: bytes, *numbers: int) -> bytes:
        """Encodes numbers with a tag that needs the encryption key.

        The result is repeatable, so etcd can compare it.
        """
        text = b" ".join(b"%d" % number for number in numbers)
        purpose = b" ".join((self.state_id.encode(), key.removeprefix(self.root), text))
        tag = self._keyring.cipher(self._keyring.current_id, b"", purpose, _KEY_FILE).encrypt(_NONCE, b"", None)
        return b"%s %s" % (text, tag.hex().encode())

    def verify(self, item: etcd.KeyValue) -> list[int]:
        """Decodes the result of `sign`. Raises `ExternalDatastoreError` if it was altered."""
        with contextlib.suppress(ValueError):
            *words, _tag = item.value.split()
            numbers = [int(word) for word in words[:2]]  # no signed value has more
            if hmac.compare_digest(item.value, self.sign(item.key, *numbers)):
                return numbers
        raise damaged(item.key)

    def encrypt(self, key: bytes, value: bytes) -> bytes:
        """Encrypts a value with AES-256-GCM. It can only be decrypted under the same key of the same state."""
        key_id = self._keyring.current_id
        salt = new_salt()
        cipher = self._keyring.cipher(key_id, salt, self.state_id.encode(), _KEY_FILE)
        return key_id + salt + cipher.encrypt(_NONCE, value, key.removeprefix(self.root))

    def decrypt(self, key: bytes, ciphertext: bytes) -> bytes:
        """Decrypts a value.

        Raises:
            ExternalDatastoreError: The value was encrypted with another key, or was altered.
        """
        start = KEY_ID_BYTES + SALT_BYTES
        cipher = self._keyring.cipher(
            self._keyring.current_id, ciphertext[KEY_ID_BYTES:start], self.state_id.encode(), _KEY_FILE
        )
        try:
            return cipher.decrypt(_NONCE, ciphertext[start:], key.removeprefix(self.root))
        except InvalidTag:
            if key != self.manifest:  # which is decrypted first, so the encryption key is right
                raise damaged(key) from None
            raise ExternalDatastoreError(
                f"this manager's encryption key does not decrypt the state in etcd under {self.prefix}",
                f"copy {_KEY_FILE} from another manager's state directory. "
                f"If no manager can decrypt it, {RESTORE_ADVICE}",
            ) from None


def damaged(key: bytes) -> ExternalDatastoreError:
    """Returns the error for a key that is missing or was altered."""
    name = key.decode(errors="replace")
    return ExternalDatastoreError(
        f"the key {name!r} in etcd is missing or was altered", f"undo the change, or {RESTORE_ADVICE}"
    )


def end_of(prefix: bytes) -> bytes:
    """Returns the first key after all keys that have a prefix."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def has_value(key: bytes, value: bytes) -> etcd.Compare:
    """Returns the condition that a key exists with this value."""
    return etcd.Compare(key=key, target=etcd.Compare.VALUE, value=value)


def is_unchanged(key: bytes, revision: int) -> etcd.Compare:
    """Returns the condition that a key was last written at a revision, or does not exist if the revision is 0."""
    return etcd.Compare(key=key, target=etcd.Compare.MOD, mod_revision=revision)


def put(key: bytes, value: bytes, lease_id: int = 0) -> etcd.RequestOp:
    """Returns the operation that writes a key."""
    return etcd.RequestOp(put=etcd.PutRequest(key=key, value=value, lease=lease_id))


def delete(key: bytes, end: bytes = b"") -> etcd.RequestOp:
    """Returns the operation that deletes a key or a range."""
    return etcd.RequestOp(delete=etcd.DeleteRangeRequest(key=key, range_end=end))
