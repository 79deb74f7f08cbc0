"""Finds the HAProxy executable on the host, and checks that its version and build options are sufficient."""

import functools
import os
import pwd
import re
import shutil
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.errors import CannotServe

#: The oldest supported version of HAProxy. In earlier versions, ``add server`` was experimental.
_OLDEST: Final = (2, 6)
_INSTALL: Final = "run apt install haproxy"


@dataclass(frozen=True, slots=True)
class Installation:
    """The path and version of a usable HAProxy executable, and the unprivileged user to run it as."""

    path: str
    version: str
    user_id: int
    group_id: int


def find_haproxy() -> Installation:
    """Finds the installed HAProxy and the unprivileged user to run it as.

    The output of ``haproxy -vv`` is cached until the executable changes.

    Raises:
        CannotServe: HAProxy is missing, cannot be run, is too old or lacks a feature, or there is no such user.
    """
    path = shutil.which("haproxy", path=f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin")
    if path is None:
        raise CannotServe(f"HAProxy 2.6 or later is not installed; {_INSTALL}")
    try:
        version = usable_version(_build_options(path, Path(path).stat().st_ctime_ns))
    except (OSError, subprocess.SubprocessError) as error:
        raise CannotServe(f"cannot run {path}: {error}; {_INSTALL} --reinstall") from error
    for name in ("orch-proxy", "haproxy"):  # the user that orch's installer creates, or else that of HAProxy's package
        with suppress(KeyError):
            account = pwd.getpwnam(name)
            if account.pw_uid != 0:
                return Installation(os.path.realpath(path), version, account.pw_uid, account.pw_gid)
    raise CannotServe("there is no unprivileged user for HAProxy; run useradd --system orch-proxy")


def refuse_rootless() -> Installation:
    """Always raises `CannotServe`. It replaces `find_haproxy` on a rootless node, which cannot serve routes."""
    raise CannotServe("its orchd runs without root; run orchd as root, or publish a port instead")


@functools.lru_cache(maxsize=1)
def _build_options(path: str, _changed_at_ns: int) -> str:
    return subprocess.run([path, "-vv"], capture_output=True, text=True, check=True, timeout=10).stdout


def usable_version(build_options: str) -> str:
    """Returns HAProxy's version, given the output of ``haproxy -vv``.

    Raises:
        CannotServe: HAProxy is too old, or was built without Lua, TLS or PCRE.
    """
    found = re.match(r"HA-?Proxy version ((\d+)\.(\d+)\S*)", build_options)
    if found is None or (int(found[2]), int(found[3])) < _OLDEST:
        raise CannotServe(f"HAProxy {found[1] if found else 'on this node'} is too old; install version 2.6 or later")
    for flag, feature in (("+LUA", "Lua"), ("+OPENSSL", "TLS"), ("+PCRE", "PCRE")):
        if flag not in build_options:
            raise CannotServe(f"this HAProxy was built without {feature}; remove it and {_INSTALL}")
    return found[1]
