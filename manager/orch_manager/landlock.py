"""Restricts the files that a process may use, with Landlock, which needs no privileges. See landlock(7)."""

import ctypes
import os
import stat
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

#: These system calls have the same numbers on every architecture.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_GET_VERSION: Final = 1
_RULE_PATH_BENEATH: Final = 1
_PR_SET_NO_NEW_PRIVS: Final = 38
_READ_FILE, _READ_DIRECTORY, _TRUNCATE = 1 << 2, 1 << 3, 1 << 14
#: All rights of the first version of Landlock. Version 3 added `_TRUNCATE`.
_FIRST_RIGHTS: Final = (1 << 13) - 1


def allow_only_reading(paths: Iterable[str | Path]) -> bool:
    """Lets this thread, and those that it starts later, read only the files at and below `paths`, and write none.

    They also cannot trace other processes or read their memory. Missing paths are ignored.

    Returns:
        False if the kernel does not have Landlock. Nothing is restricted then.
    """
    libc = ctypes.CDLL(None)
    version = libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _GET_VERSION)
    if version < 1:
        return False
    rights = struct.pack("=Q", _FIRST_RIGHTS | (_TRUNCATE if version >= 3 else 0))
    ruleset = libc.syscall(_CREATE_RULESET, rights, ctypes.c_size_t(len(rights)), 0)
    for path in paths:
        with suppress(OSError):
            descriptor = os.open(path, os.O_PATH)
            allowed = _READ_FILE | (_READ_DIRECTORY if stat.S_ISDIR(os.fstat(descriptor).st_mode) else 0)
            libc.syscall(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", allowed, descriptor), 0)
            os.close(descriptor)
    libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    is_restricted: bool = libc.syscall(_RESTRICT_SELF, ruleset, 0) == 0
    os.close(ruleset)
    return is_restricted
