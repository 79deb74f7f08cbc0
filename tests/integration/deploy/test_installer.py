"""The install script on hosts that are busy or unsuitable, and with releases that are damaged.

Scripts stand in for apt. tests/e2e/guest/test_packages.py installs the real package.
"""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orch_model import host_check
from support.paths import ROOT

SCRIPT = (ROOT / "cli/orch_cli/hosts/install.sh").read_text()
#: A new cloud server has no package lists, and is busy fetching them.
APT = """#!/bin/sh
cd "$(dirname "$0")/.."
for last; do :; done
case "$*" in
  *update) if mkdir tried; then echo 'E: Could not get lock /var/lib/apt/lists/lock'; exit 100; fi; touch lists ;;
  *) test -e lists && cp "$last" installed && env >environment && printf 'Unpacking\\norch: It runs.\\n' ;;
esac
"""


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """Has the stand-ins for a Debian 12 host on arm64, and a release whose packages contain their architecture."""
    write(tmp_path / "bin/apt-get", APT)
    write(tmp_path / "bin/id", "#!/bin/sh\necho 0")
    write(tmp_path / "bin/sleep", "#!/bin/sh")
    write(tmp_path / "bin/dpkg", '#!/bin/sh\n[ $# = 1 ] && echo "${ARCHITECTURE:-arm64}" || exec /usr/bin/dpkg "$@"')
    write(tmp_path / "etc/os-release", 'ID=debian\nVERSION_ID="12"')
    sums = ""
    for architecture in ("amd64", "arm64"):
        write(tmp_path / f"release/orch_1.0_{architecture}.deb", architecture)
        sums += f"{hashlib.sha256(architecture.encode()).hexdigest()}  orch_1.0_{architecture}.deb\n"
    write(tmp_path / "release/SHA256SUMS", sums)
    return tmp_path


def install(host: Path, *arguments: str, script: str = SCRIPT, **environment: str) -> subprocess.CompletedProcess[str]:
    """Pipes the script into a shell, as the documented line does."""
    script = script.replace("/etc/", f"{host}/etc/").replace("/var/lib/", f"{host}/var/lib/")
    environment["PATH"] = f"{host}/bin:/usr/bin:/bin"
    command = ["sh", "-s", "--", *(arguments or [f"{host}/release"])]
    return subprocess.run(command, input=script, env=environment, capture_output=True, text=True, check=False)


def assert_refused(host: Path, result: subprocess.CompletedProcess[str], cause: str) -> None:
    assert result.returncode == 1
    assert cause in result.stderr
    assert not (host / "installed").exists()


def test_it_installs_the_package_of_the_hosts_architecture(host: Path) -> None:
    """It waits for another apt, updates the package lists, and shows only what the package has to say."""
    result = install(host)
    assert result.stdout.splitlines() == ["Installing orch_1.0_arm64.deb", "It runs."], result.stderr
    assert (host / "installed").read_text() == "arm64"


def test_apt_gets_the_hosts_proxy(host: Path) -> None:
    """That holds after sudo. The caller's own proxy settings win."""
    write(host / "etc/environment", 'https_proxy="http://a:3128"\nexport NO_PROXY=b,c\nhttp_proxy=d\nOTHER=e')
    assert install(host, http_proxy="mine").returncode == 0
    found = set((host / "environment").read_text().splitlines())
    assert found >= {"https_proxy=http://a:3128", "NO_PROXY=b,c", "http_proxy=mine"}
    assert "OTHER=e" not in found


def test_a_damaged_or_wrong_release_is_refused(host: Path) -> None:
    """The error says which of them it is."""
    assert_refused(host, install(host, f"{host}/release", "1.1"), "no package of orch 1.1 for arm64")
    assert_refused(host, install(host, f"file://{host}/elsewhere"), "cannot get file://")
    write(host / "release/orch_1.0_arm64.deb", "arm")
    assert_refused(host, install(host), "is damaged")
    write(host / "release/SHA256SUMS", "<html>Sign in to this network</html>")
    assert_refused(host, install(host), "check the address")


def test_a_failure_of_the_package_shows_its_cause(host: Path) -> None:
    """The package's own warnings do not hide it."""
    log = "Unpacking orch\\norch: warning: old kernel\\ntar: No space left\\nE: Sub-process dpkg returned 1\\n"
    write(host / "bin/apt-get", f"#!/bin/sh\nprintf '{log}'; exit 100")
    assert_refused(host, install(host), "tar: No space left\ninstall: ")


def test_a_script_that_was_cut_short_does_nothing(host: Path) -> None:
    """Even its last line is not valid without its end."""
    for length in (*range(0, len(SCRIPT), 200), *range(len(SCRIPT) - 16, len(SCRIPT) - 1)):
        install(host, script=SCRIPT[:length])
        assert not (host / "tried").exists(), length


def test_an_unsupported_processor_is_refused(host: Path) -> None:
    """Raspberry Pi OS also comes as a 32-bit system on a 64-bit kernel."""
    assert_refused(host, install(host, ARCHITECTURE="armhf"), "needs a 64-bit system")


@pytest.mark.parametrize("system", ["debian 11", "debian 13", "debian ", "ubuntu 23.10", "ubuntu 24.04", "linuxmint 6"])
def test_it_refuses_the_same_distributions_as_the_host_check(host: Path, system: str) -> None:
    """The script cannot use that check, because the host may have no Python. An existing node is never refused."""
    text = "ID={}\nVERSION_ID={}\n".format(*system.split(" "))
    write(host / "etc/os-release", text)
    is_too_old = any(each.subject == "distribution" for each in host_check.check_system({"/etc/os-release": text}))
    assert ("is not supported" in install(host).stderr) == is_too_old
    (host / "var/lib/orch").mkdir(parents=True)
    assert install(host).returncode == 0


def test_preparing_a_host_waits_for_another_apt(tmp_path: Path) -> None:
    """A new cloud server has no package lists, and is busy fetching them."""
    apt = f"""#!/bin/sh
        cd {tmp_path}
        case "$1" in
          install) test -e lists && touch installed ;;
          update) if mkdir tried; then echo 'E: Could not get lock /var/lib/apt/lists/lock'; exit 100; fi; touch lists
        esac"""
    write(tmp_path / "apt-get", apt)
    # Not root, with a sudo that runs nothing but apt-get.
    write(tmp_path / "id", "#!/bin/sh\necho 1")
    write(tmp_path / "sudo", '#!/bin/sh\ncase "$*" in *apt-get*) exec "$@" ;; tee*) cat ;; esac')
    write(tmp_path / "sleep", "#!/bin/sh")
    write(tmp_path / "no-zstd", 'command() { [ "$2" != zstd ] && builtin command "$@"; }')
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "PYTHON": sys.executable, "BASH_ENV": f"{tmp_path}/no-zstd"}
    subprocess.run([ROOT / "deploy/prepare-host.sh", "--build-tools"], env=environment, check=True)
    assert (tmp_path / "installed").exists()
