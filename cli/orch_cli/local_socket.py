"""Finds the local manager's socket without the slow imports that remote connections need."""

from __future__ import annotations

import os

HOST_VARIABLE = "ORCH_HOST"
CONTEXT_VARIABLE = "ORCH_CONTEXT"
CONFIG_VARIABLE = "ORCH_CONFIG"
DAEMON_SOCKET = "orchd.sock"
DEFAULT_CONTEXT = "default"
_SYSTEM_SOCKET = "/run/orch/manager.sock"
_SCHEME = "unix://"


def own_socket() -> str:
    """Returns the local manager's socket.

    For a non-root user, this is the socket of their rootless daemon if it is running or there is no alternative.
    """
    runtime = os.environ.get("XDG_RUNTIME_DIR", "")
    if os.geteuid() != 0 and runtime.startswith("/"):
        own = os.path.join(runtime, "orch")
        if os.path.exists(os.path.join(own, DAEMON_SOCKET)) or not os.path.exists(os.path.dirname(_SYSTEM_SOCKET)):
            return os.path.join(own, os.path.basename(_SYSTEM_SOCKET))
    return _SYSTEM_SOCKET


def config_directory() -> str:
    """Returns the directory in which contexts are stored."""
    chosen = os.environ.get(CONFIG_VARIABLE, "")
    if chosen:
        return chosen
    base = os.environ.get("XDG_CONFIG_HOME", "") or os.path.join(os.path.expanduser("~"), ".config")
    return os.path.join(base, "orch")


def plain_socket(host: str) -> str:
    """Returns the target socket if no context is involved. If the result is empty, use `connection.find_target`."""
    text = host or os.environ.get(HOST_VARIABLE, "")
    if (text or os.environ.get(CONTEXT_VARIABLE) or _current_context()) == DEFAULT_CONTEXT:
        return own_socket()
    text = text.removeprefix(_SCHEME)
    return text if text.startswith("/") else ""


def _current_context() -> str:
    """Returns the name of the current context, or an empty string if it cannot be read."""
    try:
        with open(os.path.join(config_directory(), "current"), encoding="utf-8") as file:
            return file.read().strip()
    except FileNotFoundError:
        return DEFAULT_CONTEXT
    except (OSError, ValueError):
        return ""
