"""A helper process that lists a container's processes, with their PIDs inside it and on the node (`orch top`)."""

import os
import sys
from pathlib import Path

from orch_agent.containers.messages import ListProcesses, Process, Processes
from orch_agent.id_ranges import IdShift
from orch_kernel.untrusted_files import read_from_container
from orch_support.helper_protocol import AgentChannel, serve
from orch_support.text import is_decimal

#: Longer command lines are cut off for display, as in ps(1).
MAX_COMMAND_BYTES = 4096
_PSEUDO_TERMINAL_MAJORS = range(136, 144)
# Field positions in /proc/PID/stat, counted from the field after the executable's name.
_PARENT = 1
_TERMINAL = 4
_USER_TICKS = 11
_SYSTEM_TICKS = 12
_START_TICKS = 19
_RESIDENT_PAGES = 21


def read_processes(request: ListProcesses) -> Processes:
    """Returns the details of a container's processes from /proc."""
    names = user_names(request.container_pid)
    boot_ms = _boot_time_ms()
    found = []
    inner_pids: dict[int, int] = {}
    for pid in sorted(request.pids):
        try:
            process, parent = _read_process(pid, boot_ms, names)
        except FileNotFoundError, ProcessLookupError, IndexError, ValueError:
            continue
        inner_pids[pid] = process.pid
        found.append((process, parent))
    for process, parent in found:
        process.parent_pid = inner_pids.get(parent, 0)
        process.started_at_unix_ms = max(process.started_at_unix_ms, request.started_at_unix_ms)
    return Processes([process for process, _ in found])


def user_names(container_pid: int) -> dict[int, str]:
    """Returns user names by UID from the container's /etc/passwd, or an empty mapping if it has none."""
    try:
        text = read_from_container(container_pid, "/etc/passwd", sys.maxsize).decode(errors="replace")
    except OSError:
        return {}
    names: dict[int, str] = {}
    for line in text.splitlines():
        fields = line.split(":")
        if len(fields) > 2 and is_decimal(fields[2]):
            names.setdefault(int(fields[2]), fields[0])
    return names


def _read_process(pid: int, boot_ms: int, names: dict[int, str]) -> tuple[Process, int]:
    """Reads one process's details from /proc, and returns them with the host PID of its parent.

    See /proc/pid/stat in proc(5).
    """
    directory = Path(f"/proc/{pid}")
    text = (directory / "stat").read_text(encoding="utf-8", errors="replace")
    # The name is in parentheses, and may itself contain spaces and parentheses.
    name = text[text.index("(") + 1 : text.rindex(")")]
    fields = text[text.rindex(")") + 2 :].split()
    ticks = os.sysconf("SC_CLK_TCK")
    status = dict(
        line.split(":\t", 1)
        for line in (directory / "status").read_text(errors="replace").splitlines()
        if ":\t" in line
    )
    host_uid = int(status["Uid"].split()[1])
    uid = IdShift.containing(host_uid).to_container(host_uid)
    with (directory / "cmdline").open("rb") as file:
        arguments = file.read(MAX_COMMAND_BYTES).rstrip(b"\0").replace(b"\0", b" ")
    process = Process(
        user=names.get(uid, str(uid)),
        pid=int(status["NSpid"].split()[-1]),
        node_pid=pid,
        started_at_unix_ms=boot_ms + int(fields[_START_TICKS]) * 1000 // ticks,
        cpu_time_ms=(int(fields[_USER_TICKS]) + int(fields[_SYSTEM_TICKS])) * 1000 // ticks,
        terminal=_terminal_name(int(fields[_TERMINAL])),
        command=arguments.decode(errors="replace") or f"[{name}]",
        resident_bytes=int(fields[_RESIDENT_PAGES]) * os.sysconf("SC_PAGE_SIZE"),
    )
    return process, int(fields[_PARENT])


def _terminal_name(device: int) -> str:
    major = (device >> 8) & 0xFFF
    minor = (device & 0xFF) | ((device >> 12) & 0xFFF00)
    return f"pts/{minor}" if major in _PSEUDO_TERMINAL_MAJORS else ""


def _boot_time_ms() -> int:
    for line in Path("/proc/stat").read_text(encoding="ascii").splitlines():
        if line.startswith("btime "):
            return int(line.split()[1]) * 1000
    return 0


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, ListProcesses, lambda request, _agent: read_processes(request))
