"""Keeps tests from changing the process that runs them. All tests of a worker share it, and it has threads."""

import functools
import gc
import importlib
import inspect
import logging
import os
import pickle
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from orch_kernel.process import CLONE_NEWNET, setns
from support.paths import TESTS

_THREAD = Path("/proc/thread-self")
_STATUS_FIELDS = ("Umask", "Uid", "Gid", "Groups", "SigBlk", "CapEff", "CapBnd", "NoNewPrivs", "Seccomp")
_SIGNALS = set(signal.Signals) - {signal.SIGALRM}  # which pytest-timeout uses
#: pytest sets the first, and importing orch's packages sets the second.
_IGNORED_VARIABLES = ("PYTEST_", "GRPC_")


def in_child[**P](function: Callable[P, None]) -> Callable[P, None]:
    """Makes a test or another top-level function run in a new interpreter. Its arguments must be picklable."""
    module = ".".join(Path(inspect.getfile(function)).resolve().relative_to(TESTS).with_suffix("").parts)

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        request = pickle.dumps((module, function.__name__, args, kwargs))
        child = subprocess.run(
            [sys.executable, "-Werror", "-m", __name__], cwd=TESTS, input=request, stderr=subprocess.PIPE, check=False
        )
        assert child.returncode == 0, child.stderr.decode(errors="replace")

    return call


def in_network_namespace[**P, T](path: Path | str, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a function in a network namespace. Sockets that it creates stay in that namespace."""

    def inside() -> T:
        with Path(path).open("rb") as handle:
            # This affects only the current thread, which exits afterwards.
            setns(handle.fileno(), CLONE_NEWNET)
        return function(*args, **kwargs)

    with ThreadPoolExecutor(max_workers=1) as thread:
        return thread.submit(inside).result()


def _file_behind(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def open_descriptors() -> list[int]:
    """Returns the numbers of the open descriptors."""
    numbers = [int(path.name) for path in (_THREAD / "fd").iterdir()]
    return [number for number in numbers if _file_behind(number)]  # the listing's own descriptor is closed by now


def snapshot(descriptors: Iterable[int]) -> dict[str, object]:
    """Returns the state that no test may change, including the files behind ``descriptors``."""
    status = dict(line.split(":", 1) for line in (_THREAD / "status").read_text().splitlines())
    logger = logging.getLogger("orch")  # noqa: TID251 -- the root of orch's loggers
    return {
        **{f"descriptor {number}": _file_behind(number) for number in descriptors},
        **{number.name: signal.getsignal(number) for number in _SIGNALS},
        **{name: resource.getrlimit(limit) for name, limit in vars(resource).items() if name.startswith("RLIMIT_")},
        **{name: status.get(name) for name in _STATUS_FIELDS},
        **{name: (_THREAD / name).readlink() for name in ("cwd", "ns/net", "ns/mnt")},
        **{f"${name}": value for name, value in os.environ.items() if not name.startswith(_IGNORED_VARIABLES)},
        "garbage collector": (gc.isenabled(), gc.get_threshold()),
        "recursion limit": sys.getrecursionlimit(),
        "logger": (logger.level, logger.propagate, list(logger.handlers)),
    }


def _call_from_parent() -> None:
    module, name, args, kwargs = pickle.load(sys.stdin.buffer)
    getattr(importlib.import_module(module), name).__wrapped__(*args, **kwargs)


if __name__ == "__main__":
    _call_from_parent()
