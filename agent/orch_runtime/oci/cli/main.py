"""The OCI command line, with runc's commands and flags.

The exit code is 0 on success, 1 on failure and 2 for a usage error. `exec` and a foreground `run` return the program's
exit code, or 126 or 127 if it cannot be executed. As in runc, any other `exec` failure returns 255.
"""

from __future__ import annotations

import os
import sys

from orch_kernel import KernelError
from orch_runtime.errors import RuntimeFailure, StartFailed
from orch_runtime.oci import SPEC_VERSION
from orch_runtime.oci.cli import CommandLog
from orch_runtime.oci.cli.options import InvalidUsageError, parse, usage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from orch_runtime.oci.cli.options import Arguments

_VERSION = f"orch-runtime version 0.1.0\nspec: {SPEC_VERSION}\n"


def _load_handler(command: str) -> Callable[[Arguments, CommandLog], int]:
    """Returns a command's handler, importing only the module that defines it."""
    if command in ("exec", "pause", "resume", "update"):
        from orch_runtime.oci.cli.control import HANDLERS  # noqa: PLC0415
    elif command in ("list", "ps", "events", "features", "spec"):
        from orch_runtime.oci.cli.info import HANDLERS  # noqa: PLC0415
    else:
        from orch_runtime.oci.cli.lifecycle import HANDLERS  # noqa: PLC0415
    return HANDLERS[command]


def main(argv: Sequence[str]) -> int:
    """Runs one command of the OCI command line."""
    try:
        arguments = parse(argv)
    except InvalidUsageError as error:
        sys.stderr.write(f"orch-runtime: {error} (see orch-runtime --help)\n")
        return 2
    if arguments.help or (not arguments.command and arguments.version):
        sys.stdout.write(usage(arguments.command) if arguments.help else _VERSION)
        return 0
    directory = os.path.dirname(arguments.log) or "."
    if arguments.log and not os.access(arguments.log if os.path.exists(arguments.log) else directory, os.W_OK):
        sys.stderr.write(f"orch-runtime: --log {arguments.log}: not writable; check that its directory exists\n")
        return 1
    return _run(arguments, CommandLog(arguments.log, arguments.log_format))


def _run(arguments: Arguments, log: CommandLog) -> int:
    try:
        return _load_handler(arguments.command)(arguments, log)
    except StartFailed as failure:
        log.write("error", str(failure))
        return failure.exit_code
    except (RuntimeFailure, KernelError) as failure:
        log.write("error", str(failure))
    except OSError as error:
        log.write("error", f"{arguments.command}: {error}")
    return 255 if arguments.command == "exec" else 1
