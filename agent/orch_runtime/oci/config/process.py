"""Parses an OCI `process` object, from config.json or `exec --process`."""

from __future__ import annotations

from orch_runtime.config.parts import read_capabilities, read_rlimits, read_user
from orch_runtime.config.reader import ConfigReader
from orch_runtime.values import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from orch_runtime.oci.config.scheduling import SchedulingAttributes
    from orch_runtime.plan import ProcessPlan

_SCHEDULING = ("scheduler", "ioPriority", "execCPUAffinity")


@value
class ProcessSpec:
    """A process plan, plus the settings that only the OCI command supports.

    `initial_cpus` is the CPU affinity before joining the cgroup and `cpus` the affinity afterwards. An empty
    set leaves the affinity unchanged.
    """

    plan: ProcessPlan
    terminal: bool
    rows: int
    columns: int
    oom_score_adj: int | None
    apparmor_profile: str
    selinux_label: str
    io_priority: int | None
    scheduler: SchedulingAttributes | None
    initial_cpus: frozenset[int]
    cpus: frozenset[int]


def _scheduling(process: ConfigReader) -> dict[str, Any]:
    if not any(process.has(key) for key in _SCHEDULING):
        nothing: frozenset[int] = frozenset()
        return {"io_priority": None, "scheduler": None, "initial_cpus": nothing, "cpus": nothing}
    from orch_runtime.oci.config import scheduling  # noqa: PLC0415 -- rarely needed

    affinity = process.reader("execCPUAffinity")
    found = {
        "io_priority": scheduling.read_io_priority(process),
        "scheduler": scheduling.read_scheduler(process),
        "initial_cpus": scheduling.read_numbers(affinity, "initial"),
        "cpus": scheduling.read_numbers(affinity, "final"),
    }
    affinity.finish()
    return found


def unknown_key_warnings(unknown: Sequence[str]) -> list[str]:
    """Returns a warning for each unknown config key."""
    return [f"{key} is not known to this runtime and has no effect" for key in unknown]


def read_process_spec(document: object, path: str = "process", unknown: list[str] | None = None) -> ProcessSpec:
    """Reads a `process` object.

    Raises:
        InvalidConfig: A field is invalid.
    """
    process = ConfigReader(document, path, [] if unknown is None else unknown)
    args = process.texts("args", 65536)
    if not args or not args[0]:
        raise process.fail("args", "must name a program")
    cwd = process.text("cwd", "/") or "/"
    if not cwd.startswith("/"):
        raise process.fail("cwd", f"must be an absolute path, not {cwd!r}")
    size = process.reader("consoleSize")
    capabilities: Any = read_capabilities(process.reader("capabilities"))  # defaults to no capabilities
    plan: ProcessPlan = {
        "args": args,
        "env": [entry for entry in process.texts("env", 65536) if entry],
        "cwd": cwd,
        "user": read_user(process, None),
        "capabilities": capabilities,
        "no_new_privileges": process.boolean("noNewPrivileges"),
        "rlimits": read_rlimits(process),
        "seccomp": None,  # the OCI command compiles and loads the filter separately
    }
    spec = ProcessSpec(
        plan=plan,
        terminal=process.boolean("terminal"),
        rows=size.integer("height", 0, 65535, 0),
        columns=size.integer("width", 0, 65535, 0),
        oom_score_adj=process.integer("oomScoreAdj", -1000, 1000) if process.has("oomScoreAdj") else None,
        apparmor_profile=process.text("apparmorProfile", ""),
        selinux_label=process.text("selinuxLabel", ""),
        **_scheduling(process),
    )
    process.ignore("commandLine")
    process.finish()
    return spec
