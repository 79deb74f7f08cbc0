"""Releases are safe with a stack file that has no health check and no update settings.

The server needs 4 s to start. Clients post to the routes on all nodes, and never repeat a request.
`-s` shows the counts.
"""

import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from orch_cli.errors import EXIT_ROLLED_BACK
from support.cluster.playground_driver import Result, wait_for
from support.cluster.route_lab import Lab
from support.cluster.web_clients import Site, Tally, posting

pytestmark = [pytest.mark.slow, pytest.mark.local_ca]

NGINX = Path("/var/cache/orch-tests/nginx/usr/sbin/nginx")
NGINX_CONFIG = """
daemon off; user root; pid /nginx.pid; error_log stderr; events {}
http { access_log off; server { listen 80; location / { proxy_pass http://backend:8080; } } }
"""
#: The releases of the image ``slow``, by tag, with the environment that makes each one what it is.
RELEASES = {
    "1": "VERSION=1",
    "2": "VERSION=2",
    "crashes": "PROGRAM=false",
    "errors": "STATUS=500",
    "hangs": "SLEEP_MS=3600000",
}
CLIENT_TIMEOUT_S = 5
UNDONE_WITHIN_S = 30


def build(lab: Lab, tag: str, instructions: str, files: dict[str, Path] | None = None) -> None:
    context = lab.playground.folder / tag.replace(":", "-")
    context.mkdir()
    for name, source in (files or {}).items():
        (context / "root" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, context / "root" / name)
    (context / "Dockerfile").write_text(instructions)
    lab.playground.orch("image", "build", "--tag", tag, str(context))


def build_images(lab: Lab) -> None:
    if not NGINX.exists():
        pytest.skip("nginx is missing: run tests/scripts/install-clients.sh --ci")
    for tag, environment in RELEASES.items():
        command = 'CMD ["sh", "-c", "sleep 4; exec ${PROGRAM:-webapp}"]'
        build(lab, f"slow:{tag}", f"FROM webapp:1\nENV {environment}\n{command}\n")
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["/usr/bin/ldd", NGINX], text=True))
    config = Path(lab.playground.file(NGINX_CONFIG, "nginx.conf"))
    files = {"bin/nginx": NGINX, "etc/nginx/nginx.conf": config} | {path[1:]: Path(path) for path in libraries}
    prepare = "mkdir -p /var/lib/nginx && echo root:x:0:0::/: >/etc/passwd && echo root:x:0: >/etc/group"
    build(lab, "nginx:1", f'FROM test:1\nCOPY root /\nRUN {prepare}\nEXPOSE 80\nCMD ["nginx"]\n', files)


def deploy(lab: Lab, *, web: str, backend: str, notes: str) -> Result:
    """Deploys a routed server, a server behind nginx, and a routed server with a volume, with these releases."""
    text = f"""
services:
  web:
    image: slow:{web}
    x-orch: {{routes: [web.internal]}}
  backend:
    image: slow:{backend}
  nginx:
    image: nginx:1
    depends_on: [backend]
    x-orch: {{routes: [nginx.internal]}}
  notes:
    image: slow:{notes}
    volumes: ["data:/data"]
    x-orch: {{routes: [notes.internal]}}
volumes:
  data:
"""
    return lab.playground.deploy("plain", text, ok=False, limit_s=150)


@contextmanager
def visitors(sites: list[Site], release: str, *, then_serves: str) -> Iterator[Tally]:
    """Sends requests during a release, and checks which version answers afterwards."""
    with posting(sites, pause_s=0.1) as tally:
        yield tally
    print(f"\n{release}: {tally}")
    assert {site.post().headers["Version"] for site in sites} == {then_serves}


@pytest.mark.guarantee("releases lose no request")
@pytest.mark.guarantee("the stable revision keeps serving")
def test_releases_need_no_settings(lab: Lab) -> None:
    """An update and a crashing release lose no request. A release that answers 500 or hangs undoes itself.

    The service with a volume stops first, and its requests wait for the new task.
    """
    build_images(lab)
    result = deploy(lab, web="1", backend="1", notes="1")
    assert result.status == 0, result
    web, nginx = (
        [replace(site, timeout_s=CLIENT_TIMEOUT_S) for site in lab.sites(host)]
        for host in ("web.internal", "nginx.internal")
    )
    notes = lab.sites("notes.internal")
    # Nothing tells the first deploy which port to wait for in a service without a route.
    wait_for(lambda: lab.playground.running("plain_backend")[0].status.listening_ports, "the backend's port")

    with visitors([*web, *nginx, *notes], "update", then_serves="2") as tally:
        result = deploy(lab, web="2", backend="2", notes="2")
    assert (result.status, tally.failures) == (0, []), result
    assert "stop-first, because it writes to volume plain_data" in result.stdout

    with visitors([*web, *nginx], "crashes", then_serves="2") as tally:
        result = deploy(lab, web="crashes", backend="crashes", notes="2")
    assert (result.status, tally.failures) == (EXIT_ROLLED_BACK, []), result

    for release in ("errors", "hangs"):
        with visitors(web, release, then_serves="2") as tally:
            deployed_s = time.monotonic()
            result = deploy(lab, web=release, backend="2", notes="2")
        print(f"the last request failed after {tally.last_failure_s - deployed_s:.1f} s")
        assert result.status == EXIT_ROLLED_BACK, result
        assert 0 < tally.last_failure_s - deployed_s < UNDONE_WITHIN_S

    lab.playground.remove_stacks()
    lab.playground.orch("volume", "rm", "--force", "plain_data")
