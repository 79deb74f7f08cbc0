"""Runs the programs of the host's firewall, such as ufw and firewall-cmd."""

import os
import shutil
import subprocess

from orch_agent.errors import FirewallCommandFailed
from orch_proto import defaults


def _search_path() -> str:
    return f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"


def is_installed(program: str) -> bool:
    """Returns whether `run_command` would find a program."""
    return shutil.which(program, path=_search_path()) is not None


def run_command(command: str) -> str:
    """Runs a shell command as the administrator's shell would, and returns its output. Blocks until it has ended.

    Raises:
        FirewallCommandFailed: the command has failed or timed out.
    """
    timeout_s = defaults.FIREWALL_COMMAND_MS / 1000
    try:
        process = subprocess.run(
            ["/bin/sh", "-c", command],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env={"PATH": _search_path(), "LC_ALL": "C"},
            umask=0o022,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise FirewallCommandFailed(f"`{command}` did not end within {timeout_s:.0f} s") from None
    if process.returncode:
        raise FirewallCommandFailed(f"`{command}` failed: {' '.join((process.stderr or process.stdout).split())}")
    return process.stdout
