"""The runc-compatible command line.

`CommandLog` is defined here because a module of its own would add an import to every container start.
"""

import sys


class CommandLog:
    """A log that writes to standard error and to the `--log` file, in the format that engines parse."""

    def __init__(self, path: str, form: str) -> None:
        self._path = path
        self._form = form

    def write(self, level: str, message: str) -> None:
        """Writes one entry."""
        sys.stderr.write(f"orch-runtime: {message}\n" if level == "error" else f"orch-runtime: {level}: {message}\n")
        if not self._path:
            return
        import time  # noqa: PLC0415 -- rarely needed

        from orch_runtime.values import write_json  # noqa: PLC0415

        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        if self._form == "json":
            line = write_json({"level": level, "msg": message, "time": now})
        else:
            line = f'time="{now}" level={level} msg={write_json(message)}'
        try:
            with open(self._path, "a", encoding="utf-8") as file:
                file.write(line + "\n")
        except OSError as error:
            sys.stderr.write(f"orch-runtime: --log {self._path}: {error.strerror}\n")
