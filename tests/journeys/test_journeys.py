"""Every page works for a reader who runs its blocks in order."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from gateway.clients import installed_client
from journeys.machine import OFFICIAL_IMAGES, running_machine
from journeys.pages import ROOT, all_pages, page_name, read_page

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="a playground needs root")]

PAGES = {page_name(path): path for path in all_pages()}
#: The pages that CI follows, besides the README.
MAIN_PAGES = (
    "first-stack",
    "releases",
    "volumes",
    "https",
    "teams",
    "team-placement",
    "jobs",
    "backups",
    "standbys",
    "example-traefik",
)
#: The markers of the pages that are not long.
MARKERS = {"README": [], **dict.fromkeys(MAIN_PAGES, pytest.mark.promise)}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKERS.get(name, pytest.mark.long)) for name in PAGES])
def test_journey(name: str, tmp_path: Path, busybox: str) -> None:
    """Each command has the exit status and the output that the page shows or states."""
    page = read_page(PAGES[name])
    if not page.steps:
        pytest.skip("the page has nothing to run")
    if any("docker " in step.command for step in page.steps):
        installed_client("docker-29")
    if any("/restic-0/" in step.command for step in page.steps):
        installed_client("restic-0")
    if any("load_postgres" in step.command for step in page.steps):
        installed_client("postgres-17")
    if any("start_s3" in step.command for step in page.steps):
        installed_client("rclone")
    if any("$OFFICIAL_IMAGES" in step.command for step in page.steps):
        subprocess.run(
            [ROOT / "tests/cluster/official_images/fetch-packages.sh", OFFICIAL_IMAGES, "debian"], check=True
        )
    with running_machine(page.playground, tmp_path, Path(busybox)) as machine:
        machine.follow(page, tmp_path)
