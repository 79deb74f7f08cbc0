"""Child processes for tests that look at them through ``/proc``."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


@contextmanager
def idle_shell(*arguments: str | Path, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Yields a running ``sh`` that exits when its input is closed. It ignores `arguments`; `options` go to `Popen`.

    `Popen` returns while the kernel is still in ``execve``. Until the program runs, ``/proc`` may show an empty command
    line, or the parent's name and executable.
    """
    command = ["sh", "-c", "echo; read line", *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        yield process
