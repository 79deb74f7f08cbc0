"""The README's first command on freshly installed systems."""

from pathlib import Path

import pytest

from support.guest.hosts import booted

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.mark.parametrize("release", ["bookworm", "trixie"])
def test_quickstart_on_a_fresh_debian(release: str, tmp_path: Path) -> None:
    """Root runs the quickstart below a home directory of mode 0700, and gets three running web servers."""
    with booted(1, tmp_path, release) as (host,):
        assert host.run("stat -c %a .") == "700\n"
        host.check_out()
        url, _, code = host.run("orch/deploy/quickstart.sh").splitlines()[-1].partition("/#code=")
        assert code
        fetch = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).status)"
        assert host.run(f"orch/.venv/bin/python -c '{fetch}' {url}") == "200\n"
        services = host.run('PATH=$PWD/orch/.venv/bin:$PATH; eval "$(orch playground env)" && orch service ls')
        assert "3/3" in services
