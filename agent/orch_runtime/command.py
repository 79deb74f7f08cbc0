"""The `orch-runtime` entry point, which dispatches to the OCI command line or the keeper's.

The keeper's command line handles keeper-only commands and any `--root` that contains a keeper's socket. Imports are
deferred until this is decided, because they add to the start time of every container.
"""

from __future__ import annotations

import gc
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

_KEEPER_COMMANDS = ("keeper", "stats", "version", "shutdown")
_COMMANDS_THAT_ENTER_CONTAINERS = ("create", "run", "exec")
_KEEPER_SOCKET = "runtime.sock"
# By default Python collects garbage every 700 allocations. That costs 5% of a container start and frees nothing.
_GC_THRESHOLD = 100_000
_FLAGS_WITH_VALUE = ("--root", "--log", "--log-format", "--cgroup-manager", "--rootless", "--criu")


def _root_and_command(arguments: Sequence[str]) -> tuple[str, str]:
    """Returns the value of `--root` (empty if absent) and the command name."""
    root = ""
    position = 0
    while position < len(arguments):
        argument = arguments[position]
        if not argument.startswith("-"):
            return root, argument
        name, equals, value = argument.partition("=")
        if name in _FLAGS_WITH_VALUE and not equals:
            position += 1
            value = arguments[position] if position < len(arguments) else ""
        if name == "--root":
            root = value
        position += 1
    return root, ""


def main(argv: Sequence[str] | None = None) -> int:
    """Runs `orch-runtime` and returns its exit code."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    root, command = _root_and_command(arguments)
    if command in _KEEPER_COMMANDS or (root and os.path.exists(f"{root}/{_KEEPER_SOCKET}")):
        from orch_runtime.keeper_command import main as keeper_main  # noqa: PLC0415 -- start-up time

        return keeper_main(arguments)
    if command in _COMMANDS_THAT_ENTER_CONTAINERS:
        from orch_kernel import KernelError  # noqa: PLC0415 -- start-up time
        from orch_runtime.oci.sealed import run_from_readonly_mount  # noqa: PLC0415 -- start-up time

        try:
            run_from_readonly_mount(arguments)
        except KernelError as error:
            sys.stderr.write(f"orch-runtime: cannot protect the interpreter from containers: {error}\n")
            return 1
    from orch_runtime.oci.cli.main import main as oci_main  # noqa: PLC0415 -- start-up time

    return oci_main(arguments)


def run() -> None:
    """Runs `main` and exits without interpreter clean-up, which would only delay the calling engine."""
    gc.set_threshold(_GC_THRESHOLD)
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    run()
