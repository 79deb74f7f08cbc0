"""Runs the gateway: ``python -m orch_gateway --run-dir DIR``."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from aiohttp import web

from orch_gateway.backend import Backend, Principal, Upstreams
from orch_gateway.docker.app import add_docker_api
from orch_model.support import logs
from orch_rpc.callers import UserRole


async def _application(run_dir: Path) -> web.Application:
    app = web.Application()
    backend = Backend(Upstreams(run_dir), Principal("docker.sock", UserRole.ADMIN))
    add_docker_api(app, lambda _http: backend)
    return app


def main() -> None:
    """Serves ``docker.sock`` in the node's run directory."""
    parser = argparse.ArgumentParser(prog="orch_gateway")
    parser.add_argument("--run-dir", type=Path, required=True)
    run_dir = parser.parse_args().run_dir
    logs.configure()
    os.umask(0o117)
    web.run_app(_application(run_dir), path=run_dir / "docker.sock", access_log=None, print=None)


if __name__ == "__main__":
    main()
