"""Writes an archive for `orch image load` with a real PostgreSQL as postgres:17 or 18. It needs no Debian root."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from support.docker.clients import CACHE
from support.docs.stand_ins import base_layer
from support.images.archives import config_of, directory_entry, entry, tar

#: The directory for the volume, and PGDATA, in the official image of each major version.
_DIRECTORIES = {
    17: ("var/lib/postgresql/data", "/var/lib/postgresql/data"),
    18: ("var/lib/postgresql", "/var/lib/postgresql/18/docker"),
}
_START = """
mkdir -p "$PGDATA"
chmod 700 "$PGDATA"
if [ ! -e "$PGDATA/PG_VERSION" ]; then
  initdb --no-sync
  [ -z "$POSTGRES_DB" ] || echo "CREATE DATABASE $POSTGRES_DB" | postgres --single postgres
  if [ -n "$POSTGRES_PASSWORD" ]; then
    echo "ALTER USER postgres PASSWORD '$POSTGRES_PASSWORD'" | postgres --single postgres
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
  fi
  sync -f "$PGDATA"
fi
exec postgres
"""
_PROGRAMS = ("postgres", "initdb", "psql", "pg_isready", "pg_dump", "pg_restore")
_FILES = (*(f"bin/{name}" for name in _PROGRAMS), "lib/plpgsql.so", "lib/dict_snowball.so")
_SHARED = ("*.*", "extension/plpgsql*", "timezonesets/*", "tsearch_data/*", "zoneinfo/UTC")


def _layer(prefix: Path, volume: str) -> bytes:
    programs = [prefix / name for name in _FILES]
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=True).stdout
    libraries = {Path(os.path.normpath(found)) for found in re.findall(r"(/\S+) \(0x", listing)}
    shared = [path for pattern in _SHARED for path in (prefix / "share").glob(pattern)]
    return tar(
        *(entry(str(path)[1:], path.read_bytes(), mode=0o755) for path in sorted({*programs, *libraries, *shared})),
        entry("etc/passwd", b"root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n"),
        directory_entry(volume, uid=999, gid=999, mode=0o700),
    )


def layers_and_config(busybox: Path, major: int = 17) -> tuple[list[bytes], bytes]:
    """Returns the image's uncompressed layers, and its configuration."""
    prefix = CACHE / f"postgres-{major}"
    volume, data = _DIRECTORIES[major]
    layers = [base_layer(busybox), _layer(prefix, volume)]
    config = config_of(
        layers,
        Env=[f"PATH={prefix}/bin:/bin", f"PGDATA={data}"],
        User="999:999",
        StopSignal="SIGINT",
        Cmd=["sh", "-ec", _START],
    )
    return layers, config


def archive(busybox: Path, major: int = 17) -> bytes:
    contents, config = layers_and_config(busybox, major)
    layers = dict(zip(("base.tar", "postgres.tar"), contents, strict=True))
    manifest = [{"Config": "config.json", "RepoTags": [f"postgres:{major}"], "Layers": list(layers)}]
    files = layers | {"config.json": config, "manifest.json": json.dumps(manifest).encode()}
    return tar(*(entry(name, content) for name, content in files.items()))


if __name__ == "__main__":
    sys.stdout.buffer.write(archive(Path(sys.argv[1]), int(sys.argv[2])))
