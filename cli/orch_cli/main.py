"""The entry point of ``orch``: runs a command and reports errors."""

import gc
import os
import sys
import traceback
from collections.abc import Sequence

from orch_cli.dispatch import Invocation, dispatch
from orch_cli.errors import EXIT_ERROR, CliError, format_error, note, print_error
from orch_cli.output.escaping import EscapingStream
from orch_support.errors import ExplainedError

_INTERRUPTED = 130  # 128 + SIGINT, by shell convention


def main(argv: Sequence[str] | None = None) -> int:
    """Runs a command and returns its exit status. ``argv`` defaults to ``sys.argv[1:]``."""
    streams = sys.stdout, sys.stderr
    if sys.platform == "win32":  # On Windows, a redirected stream would otherwise use the legacy code page.
        for stream in filter(None, streams):
            stream.reconfigure(encoding="utf-8")
    sys.stdout, sys.stderr = (stream and EscapingStream(stream) for stream in streams)  # A closed stream is None.
    found: int | Invocation = EXIT_ERROR
    try:
        found = _load_command() if argv is None else dispatch(argv)
        return found if isinstance(found, int) else found.handler.execute(found.arguments)
    except KeyboardInterrupt:
        return _INTERRUPTED
    except BrokenPipeError:
        # The reader closed the pipe. Redirect the output so that the flush at exit does not fail too.
        os.dup2(os.open(os.devnull, os.O_WRONLY), streams[0].fileno())
        return EXIT_ERROR
    except Exception as error:
        return report(error, found)
    finally:
        sys.stdout, sys.stderr = streams


def _load_command() -> int | Invocation:
    """Parses ``sys.argv`` and imports the command's modules, with the garbage collector disabled.

    The imported objects are then frozen, so the collector never scans them. This saves about 80 ms.
    """
    gc.disable()
    try:
        return dispatch(sys.argv[1:])
    finally:
        gc.freeze()
        gc.enable()


def report(error: Exception, command: int | Invocation = EXIT_ERROR) -> int:
    """Prints a command's error, with its traceback if ORCH_DEBUG is set, and returns its exit status."""
    if os.environ.get("ORCH_DEBUG", "") not in ("", "0"):
        traceback.print_exc()
    if isinstance(error, ExplainedError):
        print_error(error)
    elif isinstance(error, OSError):
        note(format_error("operating system error", str(error)))
    else:
        advice = "this is a bug; please report it with the output from ORCH_DEBUG=1"
        note(format_error("unexpected error", f"{type(error).__name__}: {error}", advice))
    if isinstance(error, CliError) and error.status != EXIT_ERROR:
        return error.status
    return EXIT_ERROR if isinstance(command, int) else command.handler.error_status


if __name__ == "__main__":
    sys.exit(main())
