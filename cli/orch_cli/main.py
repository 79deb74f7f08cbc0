"""The entry point of ``orch``: runs a command and reports errors."""

import gc
import os
import sys
from collections.abc import Sequence
lazy import traceback

from orch_cli.errors import EXIT_ERROR, CliError, format_error, note, print_error
from orch_support.errors import ExplainedError
lazy from orch_cli.dispatch import Invocation, dispatch
lazy from orch_cli.output.escaping import EscapingStream

_INTERRUPTED = 130  # 128 + SIGINT, by shell convention
#: A short command creates fewer objects than this, so the garbage collector never scans the modules that it imports.
_OBJECTS_BEFORE_COLLECTION = 50_000
#: The libraries whose own imports are lazy too. Every call to the cluster loads them, and uses a small part of each.
#: Other libraries load whole, because they may rely on the side effects of their imports.
_LAZY_LIBRARIES = sys.stdlib_module_names | {"grpc", "google"}


def main(argv: Sequence[str] | None = None) -> int:
    """Runs a command and returns its exit status.

    Without `argv`, the process is taken to be the program ``orch``: its command is in ``sys.argv``, and its imports
    and its garbage collector are set up for a quick start.
    """
    if argv is not None:
        return _run(argv)
    sys.set_lazy_imports_filter(_may_be_lazy)
    sys.set_lazy_imports("all")
    gc.set_threshold(_OBJECTS_BEFORE_COLLECTION)
    status = _run(sys.argv[1:])
    gc.freeze()  # Python would otherwise scan every object on exit.
    return status


def _may_be_lazy(importer: str | None, imported: str, _names: tuple[str, ...] | None) -> bool:
    """Returns whether an import at the top of a module may wait until its name is first used."""
    if imported == "orch_rpc":  # It is imported for its effect: it restricts gRPC to TLS 1.3.
        return False
    if not importer or importer.endswith("_pb2"):  # Generated code needs the descriptors that its imports register.
        return False
    package = importer.partition(".")[0]
    return package.startswith("orch") or package in _LAZY_LIBRARIES


def _run(argv: Sequence[str]) -> int:
    streams = sys.stdout, sys.stderr
    if sys.platform == "win32":  # On Windows, a redirected stream would otherwise use the legacy code page.
        for stream in filter(None, streams):
            stream.reconfigure(encoding="utf-8")
    sys.stdout, sys.stderr = (stream and EscapingStream(stream) for stream in streams)  # A closed stream is None.
    found: int | Invocation = EXIT_ERROR
    try:
        found = dispatch(argv)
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
