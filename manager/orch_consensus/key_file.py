"""Reads and writes the key file, which holds the keys that encrypt a manager's stored state.

Only its owner can access the file, and it is replaced atomically. Normally it holds a formatted `Keyring` in plaintext.
With autolock, it is encrypted with the cluster's unlock key and has one line, `sealed-1 <salt> <ciphertext and tag>`,
in hex. The cipher is AES-256-GCM, under a key derived from the unlock key and the salt (HKDF, RFC 5869). Every write
uses a new salt, so the nonce can be constant.
"""

import shlex
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from orch_consensus.errors import EncryptionKeyError, StateLocked
from orch_consensus.files import Files, replace_file
from orch_consensus.keys import KEY_BYTES, Keyring, new_salt

#: The tag and the purpose are part of the file format, so they must not change although their wording is outdated.
_ENCRYPTED_TAG = "sealed-1"
_PURPOSE = b"orch raft data keys"
_NONCE = bytes(12)
#: The minimum length of an unlock key. A shorter key could be guessed.
MIN_UNLOCK_KEY_BYTES = 16


def create_key_file(files: Files, path: Path, unlock_key: bytes | None = None) -> Keyring:
    """Generates a keyring with one new encryption key, writes it to the key file and returns it.

    Raises:
        OSError: A disk operation failed.
    """
    keyring = Keyring.generate()
    write_key_file(files, path, keyring, unlock_key)
    return keyring


def write_key_file(files: Files, path: Path, keyring: Keyring, unlock_key: bytes | None = None) -> None:
    """Replaces the key file atomically and durably, encrypting it if an unlock key is given.

    Raises:
        OSError: A disk operation failed. Either the old or the new file is in place.
    """
    text = keyring.format() if unlock_key is None else _encrypt(keyring, unlock_key)
    replace_file(files, path, text.encode())


def is_encrypted(files: Files, path: Path) -> bool:
    """Returns whether the key file is encrypted with an unlock key. Returns False if it cannot be read."""
    try:
        return files.read(path).startswith(_ENCRYPTED_TAG.encode())
    except OSError:
        return False


def read_key_file(files: Files, path: Path, unlock_key: bytes | None = None) -> Keyring:
    """Reads the encryption keys from the key file, decrypting it with the unlock key if necessary.

    The unlock key is ignored for a plaintext file, so a manager can keep its arguments after autolock is turned off.

    Raises:
        EncryptionKeyError: The file is missing, unreadable, malformed or accessible to other users.
        StateLocked: The file is encrypted, and the unlock key is missing or wrong.
    """
    try:
        text = files.read(path).decode()
        others_may_read = files.mode(path) & 0o077
    except FileNotFoundError as error:
        raise EncryptionKeyError(
            f"cannot decrypt the state directory: the key file {path} is missing", "restore it from a backup"
        ) from error
    except (OSError, UnicodeDecodeError) as error:
        raise EncryptionKeyError(f"cannot read the key file {path}: {error}", "check its owner and mode") from error
    if others_may_read:
        raise EncryptionKeyError(
            f"refusing to use the key file {path}: it is accessible to other users",
            f"run `chmod 600 {shlex.quote(str(path))}`, and rotate the key if it may have been exposed",
        )
    if text.startswith(_ENCRYPTED_TAG):
        text = _decrypt(text, path, unlock_key)
    return Keyring.parse(text, path)


def _cipher(unlock_key: bytes, salt: bytes) -> AESGCM:
    if len(unlock_key) < MIN_UNLOCK_KEY_BYTES:
        raise ValueError(f"an unlock key must have at least {MIN_UNLOCK_KEY_BYTES} bytes, not {len(unlock_key)}")
    return AESGCM(HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=_PURPOSE).derive(unlock_key))


def _encrypt(keyring: Keyring, unlock_key: bytes) -> str:
    salt = new_salt()
    ciphertext = _cipher(unlock_key, salt).encrypt(_NONCE, keyring.format().encode(), _ENCRYPTED_TAG.encode())
    return f"{_ENCRYPTED_TAG} {salt.hex()} {ciphertext.hex()}\n"


def _decrypt(text: str, path: Path, unlock_key: bytes | None) -> str:
    if unlock_key is None:
        raise StateLocked(path, "requires the unlock key")
    try:
        _, salt, ciphertext = text.split()
        cipher = _cipher(unlock_key, bytes.fromhex(salt))
        return cipher.decrypt(_NONCE, bytes.fromhex(ciphertext), _ENCRYPTED_TAG.encode()).decode()
    except ValueError, InvalidTag:
        raise StateLocked(path, "the unlock key is incorrect") from None
