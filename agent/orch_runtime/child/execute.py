"""The last steps before a container's command runs: standard streams, working directory, signals and execve."""

from __future__ import annotations

import errno
import os
import signal
import stat
from ctypes import c_char_p, c_int, c_void_p

from orch_kernel import KernelError, calls, mounts
from orch_kernel import process as kernel
from orch_runtime.errors import CANNOT_EXECUTE, NOT_FOUND, SetupFailed

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: The signals that the supervisor ignores, either by Python's default or as inherited from its parent.
_IGNORED_SIGNALS = [int(number) for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN]
_NO_SIGNALS = bytes(128)  # an empty sigset_t

_set_handler = calls.function("signal", c_int, c_void_p, result=c_void_p)
_set_mask = calls.function("sigprocmask", c_int, c_char_p, c_void_p)


def environment(entries: list[str], home: str, *, has_terminal: bool = False) -> dict[str, str]:
    """Converts `NAME=value` entries into the environment of a container's process.

    As in Docker, HOME defaults to `home`, the user's home directory from /etc/passwd. TERM has a default only for a
    process on a terminal, so the commands that are run in its container do not inherit it.
    """
    result: dict[str, str] = {}
    for entry in entries:
        name, _, value = entry.partition("=")
        result[name] = value
    result.setdefault("HOME", home)
    if has_terminal:
        result.setdefault("TERM", "xterm")
    return result


def enter_working_directory(path: str, *, create: bool) -> None:
    """Changes the working directory. With `create`, a missing directory is created, as in Docker.

    Magic links such as /proc/self/fd/N and /proc/PID/root are rejected because they can lead to the host
    (CVE-2024-21626).
    """
    root = os.open("/", os.O_PATH)
    mask = os.umask(0o022)
    try:
        fd = mounts.open_target(root, path, directory=True) if create else mounts.open_in_root(root, path, os.O_PATH)
        os.fchdir(fd)
        os.close(fd)
    except KernelError as error:
        is_link = error.number in (errno.ELOOP, errno.EXDEV)
        reason = "a link loops, or may lead outside of the container's root" if is_link else os.strerror(error.number)
        raise SetupFailed(f"working directory {path}: {reason}") from error
    except OSError as error:
        raise SetupFailed(f"working directory {path}: {error.strerror}") from error
    finally:
        os.umask(mask)
        os.close(root)


def _is_null(status: os.stat_result) -> bool:
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == os.makedev(1, 3)


def _open_null(number: int) -> int:
    """Opens the container's own /dev/null, to be used as the standard descriptor `number`.

    The container may have removed the device, or replaced it with a link to a descriptor that leads to the host. In
    that case, stdin gets an empty pipe instead, and stdout or stderr raises SetupFailed.
    """
    try:
        fd = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NOCTTY | os.O_NONBLOCK)
    except OSError:
        pass
    else:
        if _is_null(os.fstat(fd)):
            os.set_blocking(fd, True)
            return fd
        os.close(fd)
    if number != 0:
        raise SetupFailed("cannot discard output: the container has no usable /dev/null; check what is mounted at /dev")
    # A pipe without a writer reads like /dev/null.
    reader, writer = os.pipe()
    os.close(writer)
    return reader


def set_standard_descriptors(descriptors: list[int], uid: int, gid: int) -> None:
    """Installs three descriptors as this process's stdin, stdout and stderr. Call this inside the container's root.

    A descriptor that is -1 is replaced with the container's own /dev/null. So is the host's /dev/null, which the
    container could otherwise modify with fchmod(2). Pipes are chowned to `uid` and `gid`, so that a non-root process
    can open /dev/stdout.

    Raises:
        SetupFailed: Output must be discarded but the container has no /dev/null.
    """
    for number, fd in enumerate(descriptors):
        status = os.fstat(fd) if fd >= 0 else None
        if status is None or _is_null(status):
            null = _open_null(number)
            os.dup2(null, number)
            os.close(null)
            continue
        os.dup2(fd, number)
        if uid != 0 and stat.S_ISFIFO(status.st_mode):
            os.fchown(number, uid, gid)


def reset_signals() -> None:
    """Restores the default handling of signals and unblocks them all, in preparation for execve.

    Python ignores some signals, and ignored or blocked signals stay that way across execve.
    """
    # Call libc directly. The functions of the `signal` module convert their results to enums, which takes 0.3 ms in a
    # forked child.
    for number in (signal.SIGINT, *_IGNORED_SIGNALS):
        _set_handler(number, None)
    _set_mask(signal.SIG_SETMASK, _NO_SIGNALS, None)


def execute(args: list[str], env: dict[str, str]) -> None:
    """Replaces this process with the command `args`, searching the PATH in `env` for the executable.

    Raises:
        SetupFailed: The executable does not exist (exit code 127) or cannot be executed (126).
    """
    program = args[0]
    if "/" in program:
        candidates = [program]
    else:
        candidates = [f"{directory or '.'}/{program}" for directory in env.get("PATH", DEFAULT_PATH).split(":")]
    kernel.close_range(3, kernel.FD_MAX, kernel.CLOSE_RANGE_CLOEXEC)
    refused: OSError | None = None
    for candidate in candidates:
        try:
            os.execve(candidate, args, env)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR):
                refused = error
                refused.filename = candidate
            elif os.path.exists(candidate):
                raise SetupFailed(
                    f"{candidate}: its interpreter or loader is missing in the container", NOT_FOUND
                ) from error
    if refused is not None:
        hint = ""
        if refused.errno == errno.ENOEXEC:
            hint = " (a script needs a #! line, and a binary must match this machine's architecture)"
        elif refused.errno == errno.EACCES:
            hint = " (not executable for this user, or a directory)"
        raise SetupFailed(f"{refused.filename}: {os.strerror(refused.errno or 0)}{hint}", CANNOT_EXECUTE) from refused
    if "/" in program:
        raise SetupFailed(f"{program}: no such file in the container", NOT_FOUND)
    raise SetupFailed(f"{program}: not found on PATH {env.get('PATH', DEFAULT_PATH)} of the container", NOT_FOUND)
