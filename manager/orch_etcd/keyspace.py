"""The names of a cluster's keys in etcd, and the encryption and signing of their values.

Below the cluster's prefix, the keys are:

- `_meta/state`: the format, and the IDs of this state and of its cluster. It never changes.
- `_meta/term`: the latest term. Signed.
- `_meta/leader`: the leader's ID and term, attached to its lease. It is the fencing token for the leader's writes.
- `_meta/alive/ID`: one key for each running manager, attached to that manager's lease.
- `_meta/probe/ID`: a follower's request that the leader show that it is still running.
- `_meta/snapshot`: the manifest of the latest snapshot. Encrypted.
- `_meta/written`: the index and term of the last entry. Signed.
- `_log/INDEX`: a record (a batch of entries), named after the index of its first entry. Encrypted.
- `_snapshot/INDEX/...`: the parts of a snapshot. Encrypted.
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

#: The nonce can be constant, because each value is encrypted with its own key, derived from a random salt.
_NONCE = bytes(12)
_KEY_FILE = Path("data.key")
RESTORE_ADVICE = (
    "restore a backup with `orch cluster restore`. First try to save a current one from the memory of a manager "
    "that has not restarted: `orch --stale backup save FILE`"
)


class Keyspace:
    """Builds the names of one cluster's keys in etcd, and encrypts or signs their values."""

    def __init__(self, access: DatastoreAccess) -> None:
        self.prefix = access.spec.prefix
        self.state_id = access.state_id
        self._keyring = Keyring.parse(access.encryption_key, _KEY_FILE)
        #: The prefix of all this cluster's keys.
        self.root = f"{self.prefix}_".encode()
        self.meta = self.root + b"meta/"
        self.state = self.meta + b"state"
        self.term = self.meta + b"term"
        self.leader = self.meta + b"leader"
        self.alive = self.meta + b"alive/"
        self.probes = self.meta + b"probe/"
        self.manifest = self.meta + b"snapshot"
        #: The key with the index and term of the last entry, which changes with every write. It sorts last among the
        #: meta keys, so that a watch on the other meta keys can exclude it.
        self.written = self.meta + b"written"
        self.log = self.root + b"log/"
        self.snapshots = self.root + b"snapshot/"

    def alive_key(self, raft_id: int) -> bytes:
        """Returns the etcd key that exists while this manager is running and holds a lease."""
        return b"%s%d" % (self.alive, raft_id)

    def probe(self, raft_id: int) -> bytes:
        """Returns the etcd key that this follower writes to ask whether the leader is still running."""
        return b"%s%d" % (self.probes, raft_id)

    def record(self, index: int) -> bytes:
        """Returns the etcd key of the log record whose first entry has this index."""
        return b"%s%016x" % (self.log, index)

    def snapshots_at(self, index: int) -> bytes:
        """Returns the key prefix of all snapshots that were taken at this log index."""
        return b"%s%016x/" % (self.snapshots, index)

    def parts(self, manifest: SnapshotManifest) -> bytes:
        """Returns the key prefix of the parts in which a snapshot's data is stored."""
        return b"%s%s/" % (self.snapshots_at(manifest.meta.index), manifest.name.encode())

    def part(self, manifest: SnapshotManifest, number: int) -> bytes:
        """Returns the key of one part of a snapshot."""
        return b"%s%06x" % (self.parts(manifest), number)

    def sign(self, key: bytes, *numbers: int) -> bytes:
        """Returns a signed value for an etcd key: the numbers in plain text, then an authentication tag.

        The tag is derived from the cluster's encryption key. The same input always gives the same value, so a
        transaction in etcd can compare it.
        """
        text = b" ".join(b"%d" % number for number in numbers)
        purpose = b" ".join((self.state_id.encode(), key.removeprefix(self.root), text))
        tag = self._keyring.cipher(self._keyring.current_id, b"", purpose, _KEY_FILE).encrypt(_NONCE, b"", None)
        return b"%s %s" % (text, tag.hex().encode())

    def verify(self, item: etcd.KeyValue) -> list[int]:
        """Verifies the tag of a value that `sign` produced, and returns the numbers in the value.

        Raises:
            ExternalDatastoreError: The value was altered.
        """
        with contextlib.suppress(ValueError):
            *words, _tag = item.value.split()
            numbers = [int(word) for word in words[:2]]  # No signed value has more than two numbers.
            if hmac.compare_digest(item.value, self.sign(item.key, *numbers)):
                return numbers
        raise damaged(item.key)

    def encrypt(self, key: bytes, value: bytes) -> bytes:
        """Encrypts the value for an etcd key with AES-256-GCM.

        The ciphertext is bound to the name of the etcd key and to the state's ID, so it cannot be decrypted if it is
        copied elsewhere.
        """
        key_id = self._keyring.current_id
        salt = new_salt()
        cipher = self._keyring.cipher(key_id, salt, self.state_id.encode(), _KEY_FILE)
        return key_id + salt + cipher.encrypt(_NONCE, value, key.removeprefix(self.root))

    def decrypt(self, key: bytes, ciphertext: bytes) -> bytes:
        """Decrypts the value that is stored under an etcd key.

        Raises:
            ExternalDatastoreError: The value was encrypted with another encryption key, or was altered.
        """
        start = KEY_ID_BYTES + SALT_BYTES
        cipher = self._keyring.cipher(
            self._keyring.current_id, ciphertext[KEY_ID_BYTES:start], self.state_id.encode(), _KEY_FILE
        )
        try:
            return cipher.decrypt(_NONCE, ciphertext[start:], key.removeprefix(self.root))
        except InvalidTag:
            # The manifest is always decrypted first, so for any other value the encryption key is known to be right.
            if key != self.manifest:
                raise damaged(key) from None
            raise ExternalDatastoreError(
                f"this manager's encryption key does not decrypt the state in etcd under {self.prefix}",
                f"copy {_KEY_FILE} from another manager's state directory. "
                f"If no manager can decrypt it, {RESTORE_ADVICE}",
            ) from None


def damaged(key: bytes) -> ExternalDatastoreError:
    """Returns the error that reports an etcd key as missing or altered."""
    name = key.decode(errors="replace")
    return ExternalDatastoreError(
        f"the key {name!r} in etcd is missing or was altered", f"undo the change, or {RESTORE_ADVICE}"
    )


def end_of(prefix: bytes) -> bytes:
    """Returns the exclusive end of the etcd key range that covers all keys with this prefix."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def has_value(key: bytes, value: bytes) -> etcd.Compare:
    """Returns the etcd transaction condition that a key exists with this value."""
    return etcd.Compare(key=key, target=etcd.Compare.VALUE, value=value)


def is_unchanged(key: bytes, revision: int) -> etcd.Compare:
    """Returns the etcd transaction condition that a key was last modified at this revision.

    Revision 0 means that the key must not exist.
    """
    return etcd.Compare(key=key, target=etcd.Compare.MOD, mod_revision=revision)


def put(key: bytes, value: bytes, lease_id: int = 0) -> etcd.RequestOp:
    """Returns the etcd transaction operation that writes a key, attached to a lease unless its ID is 0."""
    return etcd.RequestOp(put=etcd.PutRequest(key=key, value=value, lease=lease_id))


def delete(key: bytes, end: bytes = b"") -> etcd.RequestOp:
    """Returns the etcd transaction operation that deletes a key, or the range from `key` up to `end`."""
    return etcd.RequestOp(delete=etcd.DeleteRangeRequest(key=key, range_end=end))
