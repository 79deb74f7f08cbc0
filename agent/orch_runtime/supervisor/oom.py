"""Watches a container's cgroup for out-of-memory (OOM) events."""

from __future__ import annotations

from orch_runtime import names

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop
    from orch_runtime.cgroups import CgroupBackend
    from orch_runtime.supervisor.container import Container

_OOM_VICTIM_S = 0.2


def call_on_oom(container: Container, loop: Loop, cgroups: CgroupBackend, action: Callable[[], None]) -> None:
    """Calls `action` whenever the container runs out of memory."""
    fd = container.oom_fd
    if fd < 0:
        return

    kills = 0

    def report() -> None:
        if container.status != names.STATUS_EXITED:
            action()

    def report_if_killed() -> None:
        nonlocal kills
        before, kills = kills, cgroups.oom_kills(container.cgroup)
        if kills > before:
            report()

    def on_oom(_events: int) -> None:
        if not cgroups.ran_out_of_memory(fd):
            return
        if cgroups.version == 1 and "/" in container.cgroup:
            # When a quota's cgroup runs out of memory, cgroup v1 notifies every container in it before choosing a
            # victim. Wait, and report only if this container had a process killed.
            loop.after(_OOM_VICTIM_S, report_if_killed)
        else:
            report()

    loop.watch(fd, on_oom, cgroups.oom_events)
