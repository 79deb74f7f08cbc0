"""Writes an archive for `orch image load` with a real PostgreSQL as postgres:17. It needs no Debian root."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from support.docker.clients import CACHE
from support.docs.stand_ins import base_layer
from support.images.archives import config_of, directory_entry, entry, tar

_PREFIX = CACHE / "postgres-17"
_DATA = "var/lib/postgresql/data"
_START = 'chmod 700 "$PGDATA"; [ -e "$PGDATA/PG_VERSION" ] || { initdb --no-sync && sync -f "$PGDATA"; }; exec postgres'
_FILES = ("bin/postgres", "bin/initdb", "bin/psql", "bin/pg_isready", "lib/plpgsql.so", "lib/dict_snowball.so")
_SHARED = ("*.*", "extension/plpgsql*", "timezonesets/*", "tsearch_data/*", "zoneinfo/UTC")


def _layer() -> bytes:
    programs = [_PREFIX / name for name in _FILES]
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=True).stdout
    libraries = {Path(os.path.normpath(found)) for found in re.findall(r"(/\S+) \(0x", listing)}
    shared = [path for pattern in _SHARED for path in (_PREFIX / "share").glob(pattern)]
    return tar(
        *(entry(str(path)[1:], path.read_bytes(), mode=0o755) for path in sorted({*programs, *libraries, *shared})),
        entry("etc/passwd", b"root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n"),
        directory_entry(_DATA, uid=999, gid=999, mode=0o700),
    )


def archive(busybox: Path) -> bytes:
    layers = {"base.tar": base_layer(busybox), "postgres.tar": _layer()}
    config = config_of(
        layers.values(),
        Env=[f"PATH={_PREFIX}/bin:/bin", f"PGDATA=/{_DATA}"],
        User="999:999",
        StopSignal="SIGINT",
        Cmd=["sh", "-ec", _START],
    )
    manifest = [{"Config": "config.json", "RepoTags": ["postgres:17"], "Layers": list(layers)}]
    files = layers | {"config.json": config, "manifest.json": json.dumps(manifest).encode()}
    return tar(*(entry(name, content) for name, content in files.items()))


if __name__ == "__main__":
    sys.stdout.buffer.write(archive(Path(sys.argv[1])))
