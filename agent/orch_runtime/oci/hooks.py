"""Runs container life cycle hooks (OCI config.md, "POSIX-platform Hooks")."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the C module: `signal` is slow to import
import os
import time

from orch_runtime.errors import StartFailed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from orch_runtime.oci.config.spec import Hook

DEFAULT_TIMEOUT_S = 120
_POLL_S = 0.005


def _wait(pid: int, deadline: float) -> int | None:
    """Returns a child's exit code, or None if it is still running at the deadline."""
    pause = 0.0005
    while True:
        done, status = os.waitpid(pid, os.WNOHANG)
        if done:
            return os.waitstatus_to_exitcode(status)
        if time.monotonic() >= deadline:
            return None
        time.sleep(pause)
        pause = min(pause * 2, _POLL_S)


def _run(hook: Hook, document: bytes) -> str:
    """Runs a hook with the state on standard input. Returns the failure reason, or an empty string on success."""
    reader, writer = os.pipe2(os.O_CLOEXEC)
    pid = os.fork()
    if pid == 0:
        try:
            os.setpgid(0, 0)
            os.dup2(reader, 0)
            for number in (_signal.SIGPIPE, _signal.SIGINT, _signal.SIGTERM):
                _signal.signal(number, _signal.SIG_DFL)
            env = os.environ if hook.env is None else dict(entry.partition("=")[::2] for entry in hook.env)
            os.execve(hook.path, list(hook.args), env)
        except OSError as error:
            os.write(2, f"hook {hook.path}: {error.strerror}\n".encode())
        finally:
            os._exit(127)
    os.close(reader)
    deadline = time.monotonic() + (hook.timeout_s or DEFAULT_TIMEOUT_S)
    try:
        # The state fits in the pipe's buffer, so this does not block.
        os.write(writer, document)
    except BrokenPipeError:
        pass
    finally:
        os.close(writer)
    code = _wait(pid, deadline)
    if code is None:
        try:
            os.killpg(pid, _signal.SIGKILL)
        except ProcessLookupError:
            pass
        os.waitpid(pid, 0)
        return f"to finish within {hook.timeout_s or DEFAULT_TIMEOUT_S} s"
    return "" if code == 0 else f"with exit code {code}"


def run_hooks(hooks: Sequence[Hook], state: bytes, stage: str) -> None:
    """Runs hooks in order with the state on standard input, stopping at the first failure.

    Raises:
        StartFailed: A hook failed or timed out.
    """
    for hook in hooks:
        reason = _run(hook, state[:65536])
        if reason:
            raise StartFailed(f"{stage} hook failed {reason}: {hook.path}", 1)


def run_hooks_leniently(hooks: Sequence[Hook], state: bytes, stage: str) -> list[str]:
    """Runs all hooks and returns their failures as warnings."""
    warnings = []
    for hook in hooks:
        try:
            run_hooks([hook], state, stage)
        except StartFailed as failure:
            warnings.append(str(failure))
    return warnings
