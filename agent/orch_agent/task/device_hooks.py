"""Runs the `poststart` and `poststop` hooks of CDI (Container Device Interface) devices on the node.

As in the OCI runtime specification 1.2, the failure of such a hook is only logged.
"""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from orch_runtime.child.execute import DEFAULT_PATH, environment
from orch_runtime.child.hooks import OCI_VERSION
from orch_support import loggers

log = loggers.get("task")


class DeviceHooks:
    """Runs the `poststart` and `poststop` hooks of one task's CDI devices.

    The hooks are saved in a config.json in the task's directory, so that they survive an agent restart.

    Args:
        task_id: the task's ID.
        bundle: the task's directory, which the hooks see as the OCI bundle.
        lock: shared by all tasks on the node, so that no task gets a device before the `poststop` hooks of the previous
            task have finished.
    """

    def __init__(self, task_id: str, bundle: Path, lock: asyncio.Lock) -> None:
        self._task_id = task_id
        self._config = bundle / "config.json"
        self._lock = lock

    async def before_start(self, hooks: Mapping[str, list[Any]]) -> None:
        """Waits for the `poststop` hooks of tasks that have ended, and then saves this task's hooks.

        `hooks` has a list of OCI hooks for each stage, such as "poststart". Raises OSError if they cannot be saved.
        """
        async with self._lock:
            if hooks:
                self._config.write_text(json.dumps({"ociVersion": OCI_VERSION, "hooks": hooks}))

    async def after_start(self, pid: int) -> None:
        """Runs the saved `poststart` hooks for the container whose main process is `pid`."""
        await self._run(self._saved("poststart"), status="running", pid=pid)

    @asynccontextmanager
    async def deleting(self) -> AsyncIterator[None]:
        """Wraps the deletion of the task's container, and runs the saved `poststop` hooks after it."""
        if not (hooks := self._saved("poststop")):
            yield
            return
        async with self._lock:
            yield
            await self._run(hooks, status="stopped")
            with suppress(OSError):
                self._config.unlink()

    def _saved(self, name: str) -> list[Any]:
        with suppress(OSError, ValueError):  # The file is missing if the task has no hooks or was never started.
            return list(json.loads(self._config.read_text())["hooks"].get(name, ()))
        return []

    async def _run(self, hooks: list[Any], **state: object) -> None:
        state |= {"ociVersion": OCI_VERSION, "id": self._task_id, "bundle": str(self._config.parent)}
        for hook in hooks:
            try:
                code = await _execute(hook, json.dumps(state).encode())
                why = f"it exited with {code}" if code else ""
            except OSError as error:  # This includes TimeoutError, which has no message.
                why = error.strerror or f"it took more than {hook['timeout']} s"
            if why:
                log.warning("task.device_hook_failed", task=self._task_id, hook=hook["path"], why=why)


async def _execute(hook: Mapping[str, Any], state: bytes) -> int | None:
    process = await asyncio.create_subprocess_exec(
        *hook.get("args") or [hook["path"]],
        executable=hook["path"],
        env=environment([f"PATH={DEFAULT_PATH}", *(hook.get("env") or ())], "/"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(hook["timeout"]):
            await process.communicate(state)
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return process.returncode
