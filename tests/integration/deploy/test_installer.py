"""The installer on hosts that are hardened, busy or unsuitable. Nothing is downloaded, and nothing leaves the stage."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import ROOT

UNIT = "etc/systemd/system/orchd.service"
HOST_CHECK = "common/orch_model/host_check.py"
SHARED = "man/man1/orch.1 bash-completion/completions/orch zsh/site-functions/_orch fish/vendor_completions.d/orch.fish"


def write(path: Path, text: str = "", mode: int = 0o755) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
    return path


@pytest.fixture
def stage(tmp_path: Path) -> Path:
    """Has a source tree whose scripts cannot be executed, as in a noexec /tmp, and a pip that records its settings."""
    shutil.copytree(ROOT / "deploy", tmp_path / "source/deploy", copy_function=shutil.copyfile)
    for name in ("agent", "cli", "client", "common", "gateway", "manager", "proto", "docs"):
        (tmp_path / "source" / name).mkdir()
    for name in ("tools/build_hook.py", "tools/man_page.py", "requirements-dev.lock"):
        write(tmp_path / "source" / name)
    shutil.copy(ROOT / "pyproject.toml", tmp_path / "source")
    write(tmp_path / "source" / HOST_CHECK, (ROOT / HOST_CHECK).read_text())
    write(tmp_path / "source/deploy/prepare-host.sh", f"echo {sys.executable}", 0o644)
    write(tmp_path / "opt/orch/venv/bin/python", f"#!/bin/sh\nenv >{tmp_path}/environment")
    for name in SHARED.split():
        write(tmp_path / "opt/orch/venv/share" / name)
    return tmp_path


def install(stage: Path, *options: str, **environment: str) -> str:
    """Returns the error, if it fails."""
    command = ["bash", stage / "source/deploy/install.sh", "--stage", stage, *options]
    environment["PATH"] = f"{stage}/bin:/usr/bin:/bin"
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return result.stderr or "failed" if result.returncode else ""


def test_pip_gets_the_hosts_proxy_and_installs_into_the_environment(stage: Path) -> None:
    """That holds after sudo, and whatever pip.conf says. The caller's own proxy settings win."""
    write(stage / "etc/environment", 'https_proxy="http://a:3128"\nexport NO_PROXY=b,c\nhttp_proxy=d\nOTHER=e')
    assert install(stage, http_proxy="mine") == ""
    found = set((stage / "environment").read_text().splitlines())
    assert found >= {"https_proxy=http://a:3128", "NO_PROXY=b,c", "http_proxy=mine", "PIP_USER=0"}
    assert "OTHER=e" not in found


def test_data_next_to_the_programs_is_neither_exposed_nor_deleted(stage: Path) -> None:
    """An administrator may choose --state-dir /opt/orch/state."""
    key = write(stage / "opt/orch/state/node.key", mode=0o600)
    assert install(stage) == ""
    assert key.stat().st_mode & 0o777 == 0o600
    assert install(stage, "--uninstall") == ""
    assert list((stage / "opt/orch").rglob("*")) == [key.parent, key]


def test_an_upgrade_replaces_the_unit_unless_it_was_edited(stage: Path) -> None:
    """Without its --state-dir, a node would return empty."""
    assert install(stage) == ""
    write(stage / "source/deploy/orchd.service", "next version")
    assert install(stage) == ""
    assert (stage / UNIT).read_text() == "next version"
    write(stage / UNIT, "edited")
    assert "systemctl edit orchd" in install(stage)
    assert (stage / UNIT).read_text() == "edited"
    (stage / UNIT).unlink()
    assert install(stage) == ""


@pytest.mark.parametrize(("program", "answer"), [("uname", "armv7l"), ("getconf", "32")])
def test_an_unsupported_processor_is_refused(stage: Path, program: str, answer: str) -> None:
    """Raspberry Pi OS also comes as a 32-bit system on a 64-bit kernel."""
    write(stage / "bin" / program, f"#!/bin/sh\necho {answer}")
    assert "needs a 64-bit system" in install(stage)
    assert not (stage / "opt/orch/uninstall.sh").exists()


def test_the_installer_waits_for_another_apt(tmp_path: Path) -> None:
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
    for name in ("ldconfig", "sleep"):
        write(tmp_path / name, "#!/bin/sh")
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "PYTHON": sys.executable}
    subprocess.run([ROOT / "deploy/prepare-host.sh", "--packages-only"], env=environment, check=True)
    assert (tmp_path / "installed").exists()


def test_a_stage_uses_the_hosts_proxy(stage: Path) -> None:
    """An upgrade starts from an empty stage. Here, grep finds the host's files in another directory."""
    write(stage / "host/environment", "https_proxy=http://a:3128")
    write(stage / "bin/grep", f'#!/bin/bash\nexec {shutil.which("grep")} "${{@/#\\/etc/{stage}/host}}"')
    assert install(stage) == ""
    assert "https_proxy=http://a:3128" in (stage / "environment").read_text().splitlines()
