"""An on-disk cache of compiled seccomp filters. Compiling a typical profile takes longer than a container start.

Engines usually use one profile for all containers. Files are named by a hash of the profile and live in the state
directory, so a reboot discards filters compiled by an older libseccomp.
"""

from __future__ import annotations

import marshal
import os
import sys
from _blake2 import blake2b  # the C module: `hashlib` loads OpenSSL

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

_DIRECTORY = ".seccomp"
_FLAGS_BYTES, _INSTRUCTION_BYTES = 4, 8
_MAX_ENTRIES = 64


def _key(document: Mapping[str, object]) -> str:
    # marshal is fast, but its format depends on the Python version, so the version is part of the key.
    serialised = marshal.dumps((sys.hexversion, document), 2)  # type: ignore[arg-type]  # plain JSON data
    return blake2b(serialised, digest_size=32).hexdigest()


def _read(path: str) -> tuple[bytes, int] | None:
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError:
        return None
    program = data[_FLAGS_BYTES:]
    if not program or len(program) % _INSTRUCTION_BYTES:
        return None
    return program, int.from_bytes(data[:_FLAGS_BYTES], "little")


def _write(directory: str, name: str, program: bytes, flags: int) -> None:
    os.makedirs(directory, 0o700, exist_ok=True)
    entries = os.listdir(directory)
    for old in entries if len(entries) >= _MAX_ENTRIES else ():
        os.unlink(f"{directory}/{old}")
    temporary = f"{directory}/{name}.{os.getpid()}"
    with open(temporary, "wb") as file:
        file.write(flags.to_bytes(_FLAGS_BYTES, "little") + program)
    os.rename(temporary, f"{directory}/{name}")


def cached_filter(document: Mapping[str, object], root: str) -> tuple[bytes, int]:
    """Returns the compiled filter for `linux.seccomp`, from the cache in `root` if possible.

    Raises:
        InvalidConfig: The filter is invalid.
        SupervisorRefused: libseccomp is not installed.
    """
    directory, name = f"{root}/{_DIRECTORY}", _key(document)
    found = _read(f"{directory}/{name}")
    if found is None:
        from orch_runtime.config.seccomp import compile_filter  # noqa: PLC0415 -- cache misses only

        found = compile_filter(document, may_notify=True)
        try:
            _write(directory, name, *found)
        except OSError:
            return found  # a concurrent eviction or a full disk; caching is optional
    return found
