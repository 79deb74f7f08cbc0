"""A minimal PID 1 for `init: true`.

It starts the program, forwards signals, reaps orphans and exits with the program's code. It is a fork of the supervisor
that never calls execve, so it uses only about 0.4 MB of private memory.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

from orch_kernel import process as kernel

# These concern the init process itself.
_NOT_FORWARDED = (signal.SIGCHLD, signal.SIGTTIN, signal.SIGTTOU)


def run_init(start_program: Callable[[], None], status_fd: int) -> None:
    """Runs `start_program` in a child, reaps processes until that child exits, and then exits too.

    End of file on `status_fd` tells the supervisor that the program is running, so this process closes its copy.
    """
    everything = set(range(1, signal.NSIG)) - {32, 33}
    signal.pthread_sigmask(signal.SIG_BLOCK, everything)
    program = os.fork()
    if program == 0:
        os.setsid()
        start_program()
        os._exit(126)
    os.close(status_fd)
    for number in (0, 1, 2):
        # Do not keep the program's pipes open after it has closed them.
        os.close(number)
    kernel.close_range(3)
    kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
    while True:
        number = signal.sigwaitinfo(everything).si_signo
        if number == signal.SIGCHLD:
            while True:
                try:
                    pid, status = os.waitpid(-1, os.WNOHANG)
                except ChildProcessError:
                    break
                if pid == 0:
                    break
                if pid == program:
                    code = os.waitstatus_to_exitcode(status)
                    os._exit(code if code >= 0 else 128 - code)
        elif number not in _NOT_FORWARDED:
            try:
                os.kill(program, number)
            except OSError:
                continue
