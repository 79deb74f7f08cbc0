"""Every page works for a reader who runs its blocks in order."""

import subprocess
from pathlib import Path

import pytest

from support.docker.clients import installed_client
from support.docs.example_images import images_of
from support.docs.machine import OFFICIAL_IMAGES, running_machine
from support.docs.pages import all_pages, page_name, read_page
from support.paths import ROOT

pytestmark = pytest.mark.needs("root")

PAGES = {page_name(path): path for path in all_pages()}
#: The pages that CI follows besides the README, and the guarantee that each of them checks.
MAIN_PAGES = {
    "first-app": "Compose files and Docker tools work",
    "example-traefik": "Compose files and Docker tools work",
    "https": "HTTPS is automatic",
    "releases": "releases lose no request",
    "variables": "the stable revision keeps serving",
    "volumes": "volumes keep their data",
    "backups": "volumes are backed up",
    "standbys": "a volume can have a standby",
    "jobs": "jobs, builds and teams are built in",
    "teams": "jobs, builds and teams are built in",
    "team-placement": "jobs, builds and teams are built in",
}


def markers_of(name: str) -> list[pytest.MarkDecorator]:
    if name == "README":
        return []
    if name in MAIN_PAGES:
        return [pytest.mark.slow, pytest.mark.guarantee(MAIN_PAGES[name])]
    return [pytest.mark.long]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [pytest.param(name, marks=markers_of(name)) for name in PAGES])
def test_page(name: str, tmp_path: Path, busybox: str) -> None:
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
    if any("load_postgres 18" in step.command for step in page.steps):
        installed_client("postgres-18")
    if any("start_s3" in step.command or "start_backups" in step.command for step in page.steps):
        installed_client("rclone")
    if any("enter_example" in step.command for step in page.steps):
        images_of(page.path.parent)
    if any("$OFFICIAL_IMAGES" in step.command for step in page.steps):
        subprocess.run(
            [ROOT / "tests/support/cluster/official_images/fetch-packages.sh", OFFICIAL_IMAGES, "debian"], check=True
        )
    with running_machine(page.playground, tmp_path, Path(busybox)) as machine:
        machine.follow(page, tmp_path)
