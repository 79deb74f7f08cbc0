"""The file that stores the data keys, in plaintext or sealed with the cluster's unlock key (autolock).

The file is owner-only and replaced atomically. In plaintext it holds a formatted `Keyring`. A sealed file has one line,
`sealed-1 <salt> <ciphertext and tag>` in hex. It is encrypted with AES-256-GCM under a key derived from the unlock key
and the salt (HKDF, RFC 5869). Every write uses a new salt, so the nonce can be constant.
"""

from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from orch_consensus.errors import DataKeyError, StateLocked
from orch_consensus.files import Files, replace_file
from orch_consensus.keys import KEY_BYTES, Keyring, new_salt

_SEALED = "sealed-1"
_PURPOSE = b"orch raft data keys"
_NONCE = bytes(12)
#: Shorter unlock keys could be guessed.
MIN_UNLOCK_KEY_BYTES = 16


def create_key_file(files: Files, path: Path, unlock_key: bytes | None = None) -> Keyring:
    """Generates a data key and writes it to the key file.

    Raises:
        OSError: A disk operation failed.
    """
    keyring = Keyring.generate()
    write_key_file(files, path, keyring, unlock_key)
    return keyring


def write_key_file(files: Files, path: Path, keyring: Keyring, unlock_key: bytes | None = None) -> None:
    """Replaces the key file atomically and durably, sealing it if an unlock key is given.

    Raises:
        OSError: A disk operation failed. Either the old or the new file is in place.
    """
    text = keyring.format() if unlock_key is None else _seal(keyring, unlock_key)
    replace_file(files, path, text.encode())


def is_sealed(files: Files, path: Path) -> bool:
    """Returns whether the file needs an unlock key, or False if it cannot be read."""
    try:
        return files.read(path).startswith(_SEALED.encode())
    except OSError:
        return False


def read_key_file(files: Files, path: Path, unlock_key: bytes | None = None) -> Keyring:
    """Reads the data keys.

    The unlock key is ignored for a plaintext file, so a manager can keep its arguments after autolock is turned off.

    Raises:
        DataKeyError: The file is missing, unreadable, malformed or accessible to other users.
        StateLocked: The file is sealed, and the unlock key is missing or wrong.
    """
    try:
        text = files.read(path).decode()
        others_may_read = files.mode(path) & 0o077
    except FileNotFoundError as error:
        raise DataKeyError(
            f"cannot decrypt the state directory: the key file {path} is missing", "restore it from a backup"
        ) from error
    except (OSError, UnicodeDecodeError) as error:
        raise DataKeyError(f"cannot read the key file {path}: {error}", "check its owner and mode") from error
    if others_may_read:
        raise DataKeyError(
            f"refusing to use the key file {path}: it is accessible to other users",
            f"run `chmod 600 {path}`, and rotate the key if it may have been exposed",
        )
    if text.startswith(_SEALED):
        text = _unseal(text, path, unlock_key)
    return Keyring.parse(text, path)


def _cipher(unlock_key: bytes, salt: bytes) -> AESGCM:
    if len(unlock_key) < MIN_UNLOCK_KEY_BYTES:
        raise ValueError(f"an unlock key must have at least {MIN_UNLOCK_KEY_BYTES} bytes, not {len(unlock_key)}")
    return AESGCM(HKDF(algorithm=SHA256(), length=KEY_BYTES, salt=salt, info=_PURPOSE).derive(unlock_key))


def _seal(keyring: Keyring, unlock_key: bytes) -> str:
    salt = new_salt()
    sealed = _cipher(unlock_key, salt).encrypt(_NONCE, keyring.format().encode(), _SEALED.encode())
    return f"{_SEALED} {salt.hex()} {sealed.hex()}\n"


def _unseal(text: str, path: Path, unlock_key: bytes | None) -> str:
    if unlock_key is None:
        raise StateLocked(path, "requires the unlock key")
    try:
        _, salt, sealed = text.split()
        cipher = _cipher(unlock_key, bytes.fromhex(salt))
        return cipher.decrypt(_NONCE, bytes.fromhex(sealed), _SEALED.encode()).decode()
    except (ValueError, InvalidTag):
        raise StateLocked(path, "the unlock key is incorrect") from None
