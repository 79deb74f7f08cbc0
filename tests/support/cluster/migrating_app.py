"""Images of PostgreSQL, and of a web application whose schema Alembic migrates.

`shop:1` and `shop:2` have one and two migrations. The second migration of `shop:bad-migration` fails.
"""

import tarfile
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground
from support.docker.clients import CACHE
from support.docs.stand_ins import base_layer, program_layer

_ARCHIVES = Path(CACHE, "official-images")
_ALEMBIC = Path(CACHE, "alembic")
_LIMIT_S = 400

#: Every POST is an order in the database. FAULT is "crashes", or "errors" for a 500 that the health check misses.
_SERVER = """
import os, signal, sys, threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pg8000.native import Connection

if os.environ["FAULT"] == "crashes":
    sys.exit("this release crashes")
database, lock = Connection("postgres", host="db", password="test"), threading.Lock()

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(200)

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        if os.environ["FAULT"] == "errors":
            return self.answer(500)
        with lock:
            database.run("INSERT INTO orders DEFAULT VALUES")
        self.answer(200)

    def answer(self, status):
        self.send_response_only(status)
        self.send_header("Version", os.environ["VERSION"] + ":" + os.environ["PORT"])
        self.send_header("Content-Length", "0")
        self.end_headers()

with ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler) as server:
    server.daemon_threads = False
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    server.serve_forever(0.1)
"""
_ENVIRONMENT = """
from alembic import context
from sqlalchemy import create_engine

with create_engine("postgresql+pg8000://postgres:test@db/postgres").begin() as connection:
    context.configure(connection=connection)
    context.run_migrations()
"""
_MIGRATION = """
from alembic import op

revision, down_revision = {name!r}, {earlier!r}

def upgrade():
    op.execute({statement!r})
"""
_CREATE = "CREATE TABLE orders (id serial)"
_STATEMENTS = {
    "1": [_CREATE],
    "2": [_CREATE, "ALTER TABLE orders ADD note text"],
    "bad-migration": [_CREATE, "ALTER TABLE orders ADD note text NOT NULL"],
}
_PYTHON = """
FROM packages/busybox
COPY --from=packages/python / /
COPY --from=packages/modules / /
ENV PATH=/bin PYTHONHOME=/usr PYTHONPATH=/packages
WORKDIR /app
CMD ["python", "server.py"]
"""


def build_images(playground: Playground, busybox: Path) -> None:
    """Builds `postgres:15` and the versions of `shop`."""
    if not (_ARCHIVES / "debian.tar").exists() or not _ALEMBIC.exists():
        pytest.skip("PostgreSQL or Alembic is missing: `tests/long.sh releases` fetches them")
    _import(playground, _ARCHIVES / "debian.tar", "debian:12")
    _import(playground, _ARCHIVES / "postgresql-15.tar", "packages/postgresql-15")
    sources = Path(__file__).with_name("official_images")
    playground.orch("image", "build", "--target=postgres", "--tag=postgres:15", str(sources), limit_s=_LIMIT_S)
    _build_python(playground, busybox)
    for version, statements in _STATEMENTS.items():
        files = {
            "Dockerfile": f"FROM python:3\nCOPY . /app/\nENV VERSION={version}\n",
            "server.py": _SERVER,
            "alembic.ini": "[alembic]\nscript_location = /app\n",
            "env.py": _ENVIRONMENT,
        }
        earlier = None
        for number, statement in enumerate(statements, 1):
            name = f"schema{number}"
            files[f"versions/{name}.py"] = _MIGRATION.format(name=name, earlier=earlier, statement=statement)
            earlier = name
        _build(playground, f"shop:{version}", files)


def _build_python(playground: Playground, busybox: Path) -> None:
    """Builds `python:3` from this machine's interpreter, with Alembic and a driver for PostgreSQL."""
    python = Path("/usr/bin/python3").resolve()
    library, archive = Path("/usr/lib", python.name), playground.folder / "layer.tar"
    archive.write_bytes(base_layer(busybox))
    _import(playground, archive, "packages/busybox")
    archive.write_bytes(
        program_layer({"python": str(python)}, *library.glob("lib-dynload/*.so"), *_ALEMBIC.rglob("*.so"))
    )
    _import(playground, archive, "packages/python")
    with tarfile.open(archive, "w") as modules:
        modules.add(library, filter=lambda member: None if "/config-" in member.name else member)
        modules.add(_ALEMBIC, "packages")
    _import(playground, archive, "packages/modules")
    _build(playground, "python:3", {"Dockerfile": _PYTHON})


def _import(playground: Playground, archive: Path, name: str) -> None:
    playground.orch("image", "import", str(archive), name, limit_s=_LIMIT_S)


def _build(playground: Playground, name: str, files: dict[str, str]) -> None:
    context = playground.folder / name.replace(":", "-")
    for path, text in files.items():
        (context / path).parent.mkdir(parents=True, exist_ok=True)
        (context / path).write_text(text)
    playground.orch("image", "build", "--tag", name, str(context), limit_s=_LIMIT_S)
