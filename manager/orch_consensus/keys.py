"""The keys that encrypt the log and the snapshots at rest.

The text format has one key per line: `<key ID> <64 hex digits>`. The last key encrypts new data; the others decrypt
data from before a rotation. Each file has its own key, derived from the encryption key and a random salt in its header
(HKDF, RFC 5869), so a file that is written once can use a counter as its nonce.
"""

import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from orch_consensus.errors import EncryptionKeyError

KEY_BYTES = 32
KEY_ID_BYTES = 8
SALT_BYTES = 16


@dataclass(frozen=True, slots=True)
class Keyring:
    """An immutable set of data encryption keys, by key ID.

    The current key encrypts new data. The other keys decrypt data that was written before a key rotation.
    """

    #: ID of the key that encrypts new data.
    current_id: bytes
    _keys: dict[bytes, bytes] = field(repr=False)

    @classmethod
    def generate(cls) -> Keyring:
        """Returns a keyring with one random key."""
        key_id = secrets.token_bytes(KEY_ID_BYTES)
        return cls(key_id, {key_id: secrets.token_bytes(KEY_BYTES)})

    @property
    def key_ids(self) -> frozenset[bytes]:
        """The IDs of all keys."""
        return frozenset(self._keys)

    def with_new_key(self) -> Keyring:
        """Returns a copy with an additional random key as its current key."""
        key_id = secrets.token_bytes(KEY_ID_BYTES)
        return Keyring(key_id, {**self._keys, key_id: secrets.token_bytes(KEY_BYTES)})

    def reduced_to(self, key_ids: frozenset[bytes]) -> Keyring:
        """Returns a copy with only the current key and those in `key_ids`."""
        kept = {key_id: key for key_id, key in self._keys.items() if key_id in key_ids or key_id == self.current_id}
        return Keyring(self.current_id, kept)

    @classmethod
    def parse(cls, text: str, source: Path) -> Keyring:
        """Parses the text of a key file.

        Raises:
            EncryptionKeyError: The text is empty or malformed.
        """
        keys: dict[bytes, bytes] = {}
        key_id = b""
        for number, line in enumerate(text.splitlines(), start=1):
            try:
                id_text, key_text = line.split()
                key_id, key = bytes.fromhex(id_text), bytes.fromhex(key_text)
            except ValueError:
                key_id, key = b"", b""
            if len(key_id) != KEY_ID_BYTES or len(key) != KEY_BYTES:
                raise EncryptionKeyError(
                    f"cannot read the encryption key: {source} line {number} is not a hexadecimal key ID and key",
                    "restore the file from a backup",
                )
            keys[key_id] = key
        if not keys:
            raise EncryptionKeyError(
                f"cannot read the encryption key: {source} is empty", "restore the file from a backup"
            )
        return cls(key_id, keys)

    def format(self) -> str:
        """Returns the text of the key file, with the current key last."""
        ordered = sorted(self._keys.items(), key=lambda pair: pair[0] == self.current_id)
        return "".join(f"{key_id.hex()} {key.hex()}\n" for key_id, key in ordered)

    def cipher(self, key_id: bytes, salt: bytes, purpose: bytes, file: Path) -> AESGCM:
        """Returns the AES-GCM cipher for one file, with a key derived from an encryption key and a salt.

        Args:
            key_id: The key ID from the file's header.
            salt: The salt from the file's header.
            purpose: The file type, for domain separation.
            file: The path to show in errors.

        Raises:
            EncryptionKeyError: The key is not in the keyring.
        """
        key = self._keys.get(key_id)
        if key is None:
            known = ", ".join(known_id.hex() for known_id in self._keys)
            raise EncryptionKeyError(
                f"cannot decrypt {file}: it needs encryption key {key_id.hex()}, but the key file contains {known}",
                "restore the key file that belongs to this state directory",
            )
        return AESGCM(HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=purpose).derive(key))


def new_salt() -> bytes:
    """Returns a random salt for a new file."""
    return os.urandom(SALT_BYTES)
