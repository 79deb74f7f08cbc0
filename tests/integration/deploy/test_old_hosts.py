"""The package's scripts on hosts that an earlier release has set up.

A directory stands for the host, and a script for systemctl. tests/e2e/guest/test_packages.py uses real ones.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.paths import ROOT

DROP_IN = "etc/systemd/system/orchd.service.d/override.conf"
CURRENT_SETTINGS = """\
[Service]
# ExecStart=/opt/orch/venv/bin/orchd --metrics-address :9323
ExecStart=/opt/orch/current/bin/orchd --metrics-addr :9323 --manager-metrics-addr=:9324 --state-dir /srv/orch
Environment=ORCHD_DENY=privileged
EnvironmentFile=-/etc/default/orchd
"""


def write(host: Path, name: str, text: str) -> Path:
    """Writes a file of the host, in which absolute paths lead to the host's directory too."""
    for directory in ("/opt/orch", "/etc/", "/run/systemd", "/var/lib/orch", "/usr/local"):
        text = text.replace(directory, f"{host}{directory}")
    path = host / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """Runs the previous release, which has taken over from 0.2.0, and has this version's package beside it."""
    write(tmp_path, "bin/id", "#!/bin/sh\necho 0")
    write(tmp_path, "bin/sync", "#!/bin/sh")
    write(tmp_path, "bin/systemctl", f'#!/bin/sh\n[ "$1" = show ] || echo "$1" >>{tmp_path}/systemctl.log')
    write(tmp_path, DROP_IN, CURRENT_SETTINGS)
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    for version in ("old", "new"):
        write(tmp_path, f"opt/orch/versions/{version}/share/version", version)
    write(tmp_path, "opt/orch/versions/new/share/docker-stub.sh", "")
    check = (ROOT / "cli/orch_cli/hosts/check-settings.sh").read_text()
    write(tmp_path, "opt/orch/versions/new/share/check-settings.sh", check)
    for link, target in {"current": "versions/old", "latest": "versions/new", "venv": "current"}.items():
        (tmp_path / "opt/orch" / link).symlink_to(target)
    return tmp_path


def run(host: Path, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    script = write(host, name, (ROOT / "deploy/package" / name).read_text().replace("@INSTALLED_KIB@", "1"))
    environment = {"PATH": f"{host}/bin:/usr/bin:/bin"}
    return subprocess.run(["sh", script, *arguments], env=environment, capture_output=True, text=True, check=False)


def refusal(host: Path) -> str:
    """Returns why orch-activate fails, which must leave the daemon and the links alone."""
    result = run(host, "orch-activate")
    assert result.returncode == 1, result
    assert not (host / "systemctl.log").exists()
    assert (host / "opt/orch/venv/share/version").read_text() == "old"
    return result.stderr.replace(str(host), "")


@contextmanager
def process(*words: str) -> Iterator[int]:
    """Runs a process that has these words in its command line."""
    with subprocess.Popen(["sh", "-c", "echo; read line", *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as sh:
        assert sh.stdout is not None
        sh.stdout.readline()
        yield sh.pid


def test_a_host_with_current_settings_is_switched(host: Path) -> None:
    """A comment does not count as a setting, and the link that nothing uses any more is removed."""
    with process(f"{host}/opt/orch/current/bin/orchd", "--listen-addr", ":2377"):
        result = run(host, "orch-activate")
    assert (result.stdout, result.stderr) == ("orch: orchd is running version new.\n", "")
    assert (host / "systemctl.log").read_text().split() == ["stop", "daemon-reload", "start"]
    assert {path.name for path in (host / "opt/orch").iterdir()} == {"current", "latest", "share", "versions"}


@pytest.mark.parametrize(
    ("name", "text", "advice"),
    [
        (DROP_IN, "ExecStart=orchd \\\n  --metrics-address :9323", "write --metrics-addr,"),
        (DROP_IN, "ExecStart=orchd --manager-metrics-address=", "write --manager-metrics-addr,"),
        (DROP_IN, "ExecStart=orchd --allow privileged", "orch team update"),
        (DROP_IN, "ExecStart=/opt/orch/venv/bin/orchd", "write /opt/orch/current,"),
        (DROP_IN, "Environment=ORCHD_ALLOW=privileged", "orch team update"),
        ("etc/systemd/system/orchd.service", "ExecStart=orchd --listen-address :2377", "write --listen-addr,"),
        ("etc/default/orchd", "OPTIONS='--advertise-address 192.0.2.1'", "write --advertise-addr,"),
    ],
)
def test_an_old_setting_is_refused_before_the_daemon_stops(host: Path, name: str, text: str, advice: str) -> None:
    """The message names the file and the replacement."""
    write(host, name, text)
    message, _ = refusal(host).splitlines()
    assert message.startswith(f"/{name} has")
    assert advice in message


def test_the_flags_of_a_daemon_outside_systemd_are_checked_too(host: Path) -> None:
    """Only its command line shows them."""
    with process(f"{host}/opt/orch/current/bin/orchd", "--listen-address", ":2377") as pid:
        assert f"(process {pid}) has --listen-address" in refusal(host)


def test_the_old_link_stays_while_a_shim_uses_it(host: Path) -> None:
    """Without the link, the shim could never start the supervisor again, and a reboot would stop the containers."""
    with process(f"{host}/opt/orch/venv/bin/python", "-EP", "-m", "orch_runtime.keeper"):
        assert run(host, "orch-activate").returncode == 0
    assert (host / "opt/orch/venv/share/version").read_text() == "new"
    assert run(host, "orch-activate").returncode == 0
    assert not (host / "opt/orch/venv").is_symlink()


def test_an_installation_without_an_uninstaller_is_refused(host: Path) -> None:
    """Commit 75712514 had none. Its daemon would keep running beside the new one."""
    write(host, "opt/orch/share/docs/README.md", "")
    result = run(host, "preinst", "install")
    assert result.returncode == 1
    assert "offline upgrade" in result.stderr


def test_a_custom_state_directory_is_never_dropped(host: Path) -> None:
    """An old installation must be uninstalled first, and the settings that its uninstaller has kept must return."""
    uninstaller = write(host, "opt/orch/uninstall.sh", "")
    result = run(host, "preinst", "install")
    assert result.returncode == 1
    assert "systemctl edit orchd" in result.stderr

    uninstaller.unlink()
    (host / "var/lib/orch").mkdir(parents=True)
    kept = (host / DROP_IN).parent.rename(host / "var/lib/orch/orchd.service.d")
    assert "move that directory to /etc/systemd/system/" in refusal(host)
    kept.move_into(host / "etc/systemd/system")
    assert run(host, "orch-activate").returncode == 0
