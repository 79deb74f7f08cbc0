"""Defines the default AppArmor profile and selects the profile for each task."""

import os
import shutil
import subprocess
import threading
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_kernel.user_namespace import in_user_namespace
from orch_model.access.privileges import APPARMOR_PROFILE
from orch_proto import types_pb2 as types
from orch_support import loggers

log = loggers.get("task")

_PARSER_TIMEOUT_S = 60

#: The default profile, in apparmor.d(5) syntax. It avoids include files, because they differ between distributions.
#: Without the `abi` line, the host decides what needs a rule: Debian 13 would deny user namespaces and parts of
#: io_uring.
PROFILE_TEXT = f"""
abi <abi/3.0>,
profile {APPARMOR_PROFILE} flags=(attach_disconnected, mediate_deleted) {{
  # Namespaces, the capability sets and seccomp limit these.
  capability,
  file,
  network,
  unix,
  signal,

  # The node may inspect a task. A task may inspect only other confined processes.
  ptrace (readby, tracedby),
  ptrace (read, trace) peer={APPARMOR_PROFILE},

  # Masks and read-only mounts stay in place, even with CAP_SYS_ADMIN.
  deny mount,
  deny umount,
  deny pivot_root,

  # Kernel memory, and settings that affect the whole node.
  deny /proc/{{kcore,kmsg,sysrq-trigger}} rw,
  deny /proc/{{acpi,bus,driver,fs,irq,scsi}}/** w,
  deny /proc/sys/{{abi,debug,dev,fs,kernel,user,vm}}/** w,
  deny /sys/{{block,bus,class,dev,devices,kernel,module,power}}/** w,
  deny /sys/{{firmware,kernel/debug,kernel/security,kernel/tracing}}/** rw,
}}
"""


def find_parser() -> str | None:
    """Returns the path of apparmor_parser, if it is installed."""
    return shutil.which("apparmor_parser", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin", "/sbin"]))


def _is_enabled() -> bool:
    try:
        return Path("/sys/module/apparmor/parameters/enabled").read_bytes().startswith(b"Y")
    except OSError:
        return False


def _is_loaded() -> bool:
    try:
        profiles = Path("/sys/kernel/security/apparmor/profiles").read_bytes()
    except OSError:
        return False
    return f"\n{APPARMOR_PROFILE} (".encode() in b"\n" + profiles


def _load_default() -> str:
    """Loads or replaces the default AppArmor profile in the kernel. Returns an error message, or "" on success."""
    if in_user_namespace():
        return "a rootless node cannot load profiles"
    parser = find_parser()
    if parser is None:
        return "apparmor_parser is missing; install the apparmor package"
    try:
        result = subprocess.run(
            [parser, "--replace", "--skip-cache"],
            input=PROFILE_TEXT,
            capture_output=True,
            text=True,
            timeout=_PARSER_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return f"apparmor_parser failed: {result.stderr.strip()}" if result.returncode else ""


class AppArmor:
    """Chooses each task's AppArmor profile, and loads the default profile when a task needs it. Thread-safe."""

    def __init__(self) -> None:
        self._is_enabled = _is_enabled()
        self._lock = threading.Lock()
        self._load_error: str | None = None

    def profile_for(self, privileges: types.Privileges) -> str:
        """Returns the name of a task's AppArmor profile, or "" if the task runs unconfined.

        The call may block while it loads the default profile.

        Raises:
            TaskFailure: the task names a profile that this node cannot apply.
        """
        name = privileges.apparmor
        is_unconfined_by_default = privileges.privileged and not name
        if name == "unconfined" or is_unconfined_by_default:
            return ""
        if not self._is_enabled:
            problem = "this node's kernel runs without AppArmor; enable it, or remove the option from security_opt"
        elif name in ("", APPARMOR_PROFILE):
            problem = self._ensure_default()
        else:
            return name  # The runtime fails the start if this profile is not loaded.
        if not problem:
            return APPARMOR_PROFILE
        if name:
            raise TaskFailure(f"cannot apply the AppArmor profile {name}: {problem}", types.FAILURE_REASON_START)
        return ""  # A task that names no profile may also run on a node without AppArmor.

    def _ensure_default(self) -> str:
        with self._lock:
            # The first task always loads the profile, to replace that of an earlier orch version. Later tasks check
            # that it is still loaded, because `aa-remove-unknown` can unload it at any time.
            if self._load_error == "" and _is_loaded():
                return ""
            error = _load_default()
            if error and error != self._load_error:
                log.warning("apparmor.profile_not_loaded", why=error)
            self._load_error = error
            return error
