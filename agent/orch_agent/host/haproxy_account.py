"""The user that HAProxy runs as. No other user can connect to tasks through the routers."""

from __future__ import annotations

import pwd
from contextlib import suppress


def haproxy_account() -> pwd.struct_passwd | None:
    """Returns the user that the installer adds, or else that of the HAProxy package. None if neither exists."""
    for name in ("orch-proxy", "haproxy"):
        with suppress(KeyError):
            return pwd.getpwnam(name)
    return None
