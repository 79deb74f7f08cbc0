"""Base images with real programs, and with the users, volumes and entrypoints of the official images of those names.

The tests reach no registry, so the programs come from this machine and from tests/scripts/install-clients.sh.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import pytest

from support.docker.clients import CACHE
from support.docs.stand_ins import base_layer
from support.images.archives import config_of, directory_entry, entry, symlink, tar

_POSTGRES = CACHE / "postgres-17"
_POSTGRES_FILES = ("lib/plpgsql.so", "lib/dict_snowball.so", "share/*.*", "share/extension/plpgsql*")
_POSTGRES_FILES += ("share/timezonesets/*", "share/tsearch_data/*", "share/zoneinfo/UTC")
_PYTHON_PACKAGES = ("collections", "email", "encodings", "html", "http", "importlib", "json", "re", "urllib")
_PYTHON_FILES = ("*.py", "lib-dynload/*", *(f"{package}/*.py" for package in _PYTHON_PACKAGES))
_USERS = {"root": 0, "haproxy": 99, "nginx": 101, "redis": 998, "postgres": 999, "nobody": 65534}


@dataclass(frozen=True)
class Image:
    """What an image has besides busybox. Its files in images/NAME are added too."""

    #: The image's configuration, as in the OCI specification.
    config: dict[str, object]
    #: Programs of this machine, by their name in the image.
    programs: dict[str, str | Path] = field(default_factory=dict)
    #: Patterns of files that have the same path in the image as on this machine.
    files: tuple[str, ...] = ()
    #: Empty directories, with their owners.
    directories: dict[str, str] = field(default_factory=dict)


IMAGES = {
    "busybox:1": Image({"Cmd": ["sh"]}),
    "nginx:1": Image(
        {
            "Entrypoint": ["/docker-entrypoint.sh"],
            "Cmd": ["nginx", "-g", "daemon off;"],
            "ExposedPorts": {"80/tcp": {}},
            "StopSignal": "SIGQUIT",
        },
        {"nginx": CACHE / "nginx/usr/sbin/nginx"},
        directories=dict.fromkeys(("etc/nginx/conf.d", "run", "var/lib/nginx", "var/log/nginx"), "root"),
    ),
    "postgres:17": Image(
        {
            "Entrypoint": ["/docker-entrypoint.sh"],
            "Cmd": ["postgres"],
            "Env": [f"PATH={_POSTGRES}/bin:/bin", "PGDATA=/var/lib/postgresql/data"],
            "ExposedPorts": {"5432/tcp": {}},
            "StopSignal": "SIGINT",
            "Volumes": {"/var/lib/postgresql/data": {}},
        },
        {"setpriv": "setpriv"},
        files=(
            *(f"{_POSTGRES}/bin/{name}" for name in ("postgres", "initdb", "pg_ctl", "pg_isready", "psql")),
            *(f"{_POSTGRES}/{pattern}" for pattern in _POSTGRES_FILES),
        ),
        directories={"var/lib/postgresql/data": "postgres", "docker-entrypoint-initdb.d": "root"},
    ),
    "redis:7": Image(
        {
            "Entrypoint": ["/docker-entrypoint.sh"],
            "Cmd": ["redis-server"],
            "ExposedPorts": {"6379/tcp": {}},
            "Volumes": {"/data": {}},
            "WorkingDir": "/data",
        },
        # Debian's redis-check-rdb is the server under another name.
        {"redis-server": "redis-check-rdb", "redis-cli": "redis-cli", "setpriv": "setpriv"},
        directories={"data": "redis"},
    ),
    # It also has the clients that an application's Dockerfile would install.
    "python:3": Image(
        {"Cmd": ["python"], "Env": [f"PATH=/bin:{_POSTGRES}/bin", "PYTHONHOME=/usr", "LANG=C.UTF-8"]},
        {"python": "/usr/bin/python3", "redis-cli": "redis-cli"},
        files=(f"{_POSTGRES}/bin/psql", *(f"/usr/lib/python3.*/{pattern}" for pattern in _PYTHON_FILES)),
    ),
    "haproxy:2": Image(
        {
            "Cmd": ["haproxy", "-W", "-f", "/usr/local/etc/haproxy/haproxy.cfg"],
            "StopSignal": "SIGUSR1",
            "User": "haproxy",
        },
        {"haproxy": "haproxy"},
    ),
    "prom/prometheus:v2": Image(
        {
            "Entrypoint": ["prometheus"],
            "Cmd": ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
            "ExposedPorts": {"9090/tcp": {}},
            "User": "nobody",
            "Volumes": {"/prometheus": {}},
            "WorkingDir": "/prometheus",
        },
        {"prometheus": "prometheus"},
        directories={"prometheus": "nobody"},
    ),
    "registry:2": Image(
        {
            "Entrypoint": ["registry"],
            "Cmd": ["serve", "/etc/docker/registry/config.yml"],
            "ExposedPorts": {"5000/tcp": {}},
            "Volumes": {"/var/lib/registry": {}},
        },
        {"registry": "docker-registry"},
        directories={"var/lib/registry": "root"},
    ),
    "alpine/openssl:3": Image({"Entrypoint": ["openssl"]}, {"openssl": "openssl"}, files=("/usr/lib/ssl/openssl.cnf",)),
}


def archive(names: Iterable[str]) -> bytes:
    """Returns these images as an archive for `docker load` and `orch image load`."""
    files = {"base.tar": _base_layer()}
    manifest = []
    for number, name in enumerate(names):
        layers, config = ["base.tar", f"{number}.tar"], f"{number}.json"
        files[layers[1]] = _layer(name)
        files[config] = config_of([files[layer] for layer in layers], **{"Env": ["PATH=/bin"]} | IMAGES[name].config)
        manifest.append({"Config": config, "RepoTags": [name], "Layers": layers})
    files["manifest.json"] = json.dumps(manifest).encode()
    return tar(*(entry(name, content) for name, content in files.items()))


@cache
def _base_layer() -> bytes:
    return base_layer(_installed("busybox"))


def _layer(name: str) -> bytes:
    image = IMAGES[name]
    sources = {f"bin/{program}": _installed(source) for program, source in image.programs.items()}
    for pattern in image.files:
        sources |= {str(path)[1:]: path for path in Path("/").glob(pattern[1:]) if path.is_file()}
    binaries = [path for target, path in sources.items() if "bin/" in target or path.suffix == ".so"]
    sources |= {library[1:]: Path(library) for library in _libraries(binaries)}
    own = Path(__file__).with_name("images") / name.partition(":")[0]
    sources |= {str(path.relative_to(own)): path for path in own.rglob("*") if path.is_file()}
    return tar(
        *(entry(target, path.read_bytes(), mode=0o755) for target, path in sorted(sources.items())),
        *(directory_entry(path, uid=_USERS[user], gid=_USERS[user]) for path, user in image.directories.items()),
        entry("etc/passwd", "".join(f"{user}:x:{uid}:{uid}::/:/bin/sh\n" for user, uid in _USERS.items()).encode()),
        entry("etc/group", "".join(f"{user}:x:{uid}:\n" for user, uid in _USERS.items()).encode()),
        symlink("var/run", "../run"),
    )


def _libraries(binaries: list[Path]) -> set[str]:
    # ldd omits the loader of a program that needs no libraries, so /bin/true adds it.
    listing = subprocess.run(["ldd", *binaries, "/bin/true"], capture_output=True, text=True, check=False).stdout
    return {os.path.normpath(found) for found in re.findall(r"(/\S+) \(0x", listing)}


def _installed(program: str | Path) -> Path:
    path = shutil.which(program)
    if path is None:
        pytest.skip(f"{program} is missing: tests/long.sh installs it")
    return Path(path)
