"""Finds HAProxy on the host, and writes the files from which the keeper starts it."""

from __future__ import annotations

import errno
import functools
import json
import os
import re
import shutil
import subprocess
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.errors import CannotServe
from orch_agent.host.haproxy_account import haproxy_account
from orch_agent.ingress import config
from orch_agent.ingress.launcher import BACKENDS_FILE, LAUNCH_FILE, bind_port
from orch_network.host.port_reservations import find_port_owner, is_listened_on
from orch_support.state_files import replacing

#: ``add server`` was experimental before.
_OLDEST: Final = (2, 6)
_INSTALL: Final = "run apt install haproxy"


@dataclass(frozen=True, slots=True)
class Installation:
    """A usable HAProxy, and the user that runs it."""

    path: str
    version: str
    user_id: int
    group_id: int


def find_haproxy() -> Installation:
    """Returns the installed HAProxy. It is only run if its file has changed.

    Raises:
        CannotServe: it is missing or unsuitable.
    """
    path = shutil.which("haproxy", path=f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin")
    if path is None:
        raise CannotServe(f"HAProxy 2.6 or later is not installed; {_INSTALL}")
    try:
        version = usable_version(_build_options(path, Path(path).stat().st_ctime_ns))
    except (OSError, subprocess.SubprocessError) as error:
        raise CannotServe(f"cannot run {path}: {error}; {_INSTALL} --reinstall") from error
    if (account := haproxy_account()) is None or account.pw_uid == 0:
        raise CannotServe("there is no unprivileged user for HAProxy; run useradd --system orch-proxy")
    return Installation(path, version, account.pw_uid, account.pw_gid)


def refuse_rootless() -> Installation:
    """Takes the place of `find_haproxy` on a rootless node."""
    raise CannotServe("its orchd runs without root; run orchd as root, or publish a port instead")


@functools.lru_cache(maxsize=1)
def _build_options(path: str, _changed_at_ns: int) -> str:
    return subprocess.run([path, "-vv"], capture_output=True, text=True, check=True, timeout=10).stdout


def usable_version(build_options: str) -> str:
    """Returns the version from the output of ``haproxy -vv``, or raises `CannotServe`."""
    found = re.match(r"HA-?Proxy version ((\d+)\.(\d+)\S*)", build_options)
    if found is None or (int(found[2]), int(found[3])) < _OLDEST:
        raise CannotServe(f"HAProxy {found[1] if found else 'on this node'} is too old; install version 2.6 or later")
    for flag, feature in (("+LUA", "Lua"), ("+OPENSSL", "TLS"), ("+PCRE", "PCRE")):
        if flag not in build_options:
            raise CannotServe(f"this HAProxy was built without {feature}; remove it and {_INSTALL}")
    return found[1]


def port_holder(port: int) -> str | None:
    """Returns the program that uses a port, "" if that is orch itself, or None if the port is free."""
    try:
        for sock in bind_port(port):
            sock.close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return find_port_owner("tcp", port) if is_listened_on(port) else ""
    return None


class HaproxyFiles:
    """HAProxy's directory. It is on a tmpfs, and only root and HAProxy's group can read it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def has(self, name: str) -> bool:
        """Returns whether a file exists."""
        return (self.directory / name).exists()

    def write(self, name: str, text: str) -> None:
        """Replaces a file."""
        with replacing(self.directory / name, durable=False) as stream:
            os.fchown(stream.fileno(), -1, self.directory.stat().st_gid)
            os.fchmod(stream.fileno(), 0o640)
            stream.write(text.encode())

    def is_prepared_for(self, haproxy: Installation, ports: Sequence[int]) -> bool:
        """Returns whether the keeper starts this program as this user."""
        return self.has(LAUNCH_FILE) and (self.directory / LAUNCH_FILE).read_text() == _launch(haproxy, ports)

    def prepare(self, haproxy: Installation, ports: Sequence[int], fixed: dict[str, str], backends: int) -> None:
        """Writes the files for an HAProxy without routes."""
        self.directory.mkdir(exist_ok=True)
        os.chown(self.directory, -1, haproxy.group_id)
        self.directory.chmod(0o710)
        empty = config.backends_text({f"b{number}": () for number in range(backends)})
        files = dict.fromkeys((*config.MAPS, config.CERTIFICATE_LIST), "") | fixed
        for name, text in (files | {BACKENDS_FILE: empty, LAUNCH_FILE: _launch(haproxy, ports)}).items():
            self.write(name, text)

    def keep_certificates(self, names: Collection[str]) -> None:
        """Deletes all other certificates."""
        for path in self.directory.glob("*.pem"):
            if path.name not in names:
                path.unlink()

    def remove(self) -> None:
        """Deletes the directory, with all keys."""
        shutil.rmtree(self.directory, ignore_errors=True)


def _launch(haproxy: Installation, ports: Sequence[int]) -> str:
    return json.dumps(
        {"program": haproxy.path, "user_id": haproxy.user_id, "group_id": haproxy.group_id, "ports": ports}
    )
