"""Runs orch as if on macOS or Windows: ``python tests/support/laptop.py darwin|win32 ARGUMENT...``.

It changes `sys.platform`, and takes away /proc and the modules and functions that the system lacks. Paths, the terminal
and the libraries' compiled parts stay Linux's. ``--import PACKAGE...`` imports every module of some packages instead,
and ``--orchd`` imports the daemon.
"""

import asyncio
import ctypes  # noqa: F401 -- this and the others below choose their own platform code on import
import getpass  # noqa: F401
import importlib
import os
import pkgutil
import select
import signal
import socket
import sys
import sysconfig
import tarfile  # noqa: F401
import urllib.request  # noqa: F401
import uuid  # noqa: F401
import zoneinfo  # noqa: F401
from enum import IntEnum
from typing import NoReturn

import grpc.aio  # noqa: F401

_ONLY_LINUX = {
    os: "O_PATH O_TMPFILE O_DIRECT getxattr setxattr listxattr removexattr pipe2 fdatasync memfd_create pidfd_open "
    "sched_getaffinity splice eventfd posix_fadvise posix_fallocate getrandom setns unshare",
    socket: "AF_NETLINK AF_PACKET SOCK_NONBLOCK SOCK_CLOEXEC SO_PEERCRED SO_BINDTODEVICE TCP_USER_TIMEOUT TCP_CORK",
    signal: "SIGPWR SIGRTMIN SIGRTMAX SIGSTKFLT SIGPOLL SIGCLD pidfd_send_signal",
    select: "epoll POLLRDHUP",
}
_ONLY_UNIX = {
    os: "O_CLOEXEC O_NOFOLLOW O_DIRECTORY O_NONBLOCK getuid geteuid getgid getegid getgroups chown lchown fchown "
    "fchmod fork killpg setsid getpgid uname sysconf statvfs mkfifo mknod major minor pread pwrite readv writev "
    "ttyname sync",
    socket: "AF_UNIX MSG_DONTWAIT SCM_RIGHTS SO_REUSEPORT send_fds recv_fds",
    signal: "SIGHUP SIGQUIT SIGKILL SIGUSR1 SIGUSR2 SIGPIPE SIGALRM SIGCHLD SIGCONT SIGSTOP SIGTSTP SIGWINCH alarm "
    "pthread_sigmask setitimer",
    select: "poll",
    asyncio: "open_unix_connection start_unix_server",
}
_UNIX_MODULES = ("fcntl", "termios", "tty", "pty", "pwd", "grp", "resource", "syslog", "readline")


def _unsupported(*_: object) -> NoReturn:
    raise NotImplementedError


def _tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]


def _hide_proc(event: str, arguments: tuple[object, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


def pretend(platform: str) -> None:
    sysconfig.get_config_vars()
    asyncio.new_event_loop().close()  # The first loop chooses asyncio's platform code.
    is_windows = platform == "win32"
    for module, names in [*_ONLY_LINUX.items(), *(_ONLY_UNIX.items() if is_windows else ())]:
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # what `os` chooses on import if there is no `sched_getaffinity`
    for name in ("uvloop", *(_UNIX_MODULES if is_windows else ())):
        sys.modules[name] = None
    if is_windows:
        socket.socketpair = _tcp_pair
        for name in ("add_reader", "add_writer", "add_signal_handler", "remove_signal_handler"):
            setattr(asyncio.SelectorEventLoop, name, _unsupported)
    # These numbers are different on macOS, and absent on Windows.
    kept = {each.name: each.value for each in signal.Signals if hasattr(signal, each.name)}
    signal.Signals = IntEnum("Signals", kept | ({} if is_windows else {"SIGUSR1": 30, "SIGUSR2": 31}))
    sys.addaudithook(_hide_proc)
    sys.platform = platform


def main(platform: str, *words: str) -> int:
    pretend(platform)
    if words[0] == "--orchd":
        importlib.import_module("orch_agent.orchd")
    if words[0] != "--import":
        return importlib.import_module("orch_cli.main").main(words)
    for name in words[1:]:
        for found in pkgutil.walk_packages(getattr(importlib.import_module(name), "__path__", []), f"{name}."):
            print(importlib.import_module(found.name).__name__)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
