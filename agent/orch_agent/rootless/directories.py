"""The default directories of a rootless orchd, following the XDG Base Directory Specification."""

from collections.abc import Mapping
from pathlib import Path

from orch_agent.rootless import RootlessError


def state_dir(environment: Mapping[str, str]) -> Path:
    """Returns the state directory: $XDG_DATA_HOME/orch or ~/.local/share/orch.

    Raises:
        RootlessError: neither XDG_DATA_HOME nor HOME is an absolute path.
    """
    data = environment.get("XDG_DATA_HOME", "")
    home = environment.get("HOME", "")
    if data.startswith("/"):
        return Path(data) / "orch"
    if home.startswith("/"):
        return Path(home) / ".local" / "share" / "orch"
    raise RootlessError("cannot choose a state directory: HOME is not set; set it, or use --state-dir")


def run_dir(environment: Mapping[str, str]) -> Path:
    """Returns the run directory, $XDG_RUNTIME_DIR/orch. The CLI looks for sockets there too.

    Raises:
        RootlessError: the variable is not an absolute path.
    """
    runtime = environment.get("XDG_RUNTIME_DIR", "")
    if not runtime.startswith("/"):
        raise RootlessError(
            "cannot choose a run directory: XDG_RUNTIME_DIR is not set; log in instead of using su (or run "
            "`loginctl enable-linger USER`), or specify a tmpfs directory with --run-dir"
        )
    return Path(runtime) / "orch"
