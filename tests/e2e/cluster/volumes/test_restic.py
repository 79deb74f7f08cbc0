"""A node's use of restic against real targets, with the distribution's version and a recent one."""

import asyncio
import os
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from orch_agent.backups import restic
from orch_agent.backups.repository import ResticRepository
from orch_agent.backups.restoring import restore_volume
from orch_agent.errors import RelayFailed
from orch_agent.volumes.errors import NoSpace
from orch_kernel.process import stat_fields
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupSource, BackupTarget, Repository, Retention, SavedBackup
from orch_proto.node_pb2 import Progress, VolumeReport
from support.backup_targets import s3_target, sftp_target
from support.cluster.playground_driver import wait_for
from support.docker.clients import CACHE

VOLUME = Repository(name="volumes/data", password="of-the-volume")
#: Stands for orchd, and saves a directory to a directory.
SAVING = """
import asyncio, pathlib, socket, sys
from orch_agent.backups.repository import BackupTarget, Repository, ResticRepository, SavedBackup
socket.sethostname(sys.argv[3])
repository = ResticRepository(BackupTarget(url=sys.argv[1]), Repository(name="volumes/data", password="of-the-volume"))
asyncio.run(repository.save_directory(pathlib.Path(sys.argv[2]), SavedBackup()))
"""


@pytest.fixture(params=["distribution", "recent"])
def _both_versions(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "recent":
        if not (CACHE / "restic-0").exists():
            pytest.skip("a recent restic is missing: run tests/scripts/install-clients.sh --ci")
        monkeypatch.setenv("PATH", str(CACHE / "restic-0/bin"), prepend=":")


both_versions = pytest.mark.usefixtures("_both_versions")


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A target with two empty repositories. Tests copy it, because creating one takes seconds."""
    path = tmp_path_factory.mktemp("restic") / "target"
    state = Repository(name="state", password=VOLUME.password)
    asyncio.run(ResticRepository(BackupTarget(url=str(path)), state).open(create=True))
    shutil.copytree(path / "state", path / VOLUME.name)
    return path


@pytest.fixture
def target(template: Path, tmp_path: Path) -> BackupTarget:
    return BackupTarget(url=str(shutil.copytree(template, tmp_path / "target")))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    path = tmp_path / "data"
    path.mkdir()
    (path / "permission denied").write_bytes(os.urandom(3 << 20))
    return path


async def save(target: BackupTarget, directory: Path, time_unix_ms: int = 1_790_000_000_123) -> SavedBackup:
    repository = await ResticRepository(target, VOLUME).open(create=True)
    description = SavedBackup(time_unix_ms=time_unix_ms, team="shop", group=["data", "log"], size_bytes=7, pause_ms=12)
    return await repository.save_directory(directory, description)


async def restore(target: BackupTarget, backup_id: str, directory: Path) -> VolumeReport:
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    source = BackupSource(target=target, repository=VOLUME, backup_id=backup_id)
    return await restore_volume(source, directory, Progress())


def assert_fails(work: Coroutine[Any, Any, object], code: str, words: str = "") -> None:
    with pytest.raises(RelayFailed) as raised:
        asyncio.run(work)
    assert raised.value.code == code, raised.value
    assert raised.value.advice
    assert words in str(raised.value)


def described(top: Path) -> dict[Path, object]:
    found: dict[Path, object] = {}
    for path in (top, *top.rglob("*")):
        status = path.lstat()
        content = hash(path.read_bytes()) if stat.S_ISREG(status.st_mode) else None
        xattrs = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)}
        found[path.relative_to(top)] = status.st_mode, status.st_uid, status.st_gid, status.st_nlink, content, xattrs
    return found


@contextmanager
def small_disk(path: Path) -> Iterator[None]:
    path.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "small", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.slow
@both_versions
def test_a_volume_comes_back_without_its_privileges(target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """Owners, modes, links and attributes are restored, also of the top directory. Devices are not."""
    program = data / os.fsdecode(b"odd \xff\n")
    program.write_text("text")
    for path in (data, program):
        os.chown(path, 70, 71)
        path.chmod(0o6750)
        os.setxattr(path, "user.note", b"kept")
    subprocess.run(["setcap", "cap_net_bind_service=p", program], check=True)
    (data / "second name").hardlink_to(program)
    (data / "link").symlink_to("/etc/shadow")
    os.mkfifo(data / "fifo")
    expected = described(data)
    os.mknod(data / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    os.setxattr(program, "trusted.overlay.redirect", b"/etc")

    saved = asyncio.run(save(target, data))
    assert asyncio.run(ResticRepository(target, VOLUME).backups()) == [saved]
    report = asyncio.run(restore(target, saved.id, tmp_path / "restored"))
    assert described(tmp_path / "restored") == expected
    assert "device" in report.warnings[0]


@pytest.mark.slow
@both_versions
def test_a_sparse_file_stays_sparse(target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """Restic 0.14 cannot do that, and must not be given the option."""
    size_bytes = 16 << 20
    with (data / "sparse").open("wb") as file:
        file.truncate(size_bytes)
    asyncio.run(restore(target, asyncio.run(save(target, data)).id, tmp_path / "restored"))
    status = (tmp_path / "restored/sparse").stat()
    assert status.st_size == size_bytes
    assert (status.st_blocks * 512 < size_bytes // 2) == (restic.version() >= (0, 15))


@pytest.mark.slow
@both_versions
def test_s3(template: Path, data: Path, tmp_path: Path) -> None:
    """S3 works with a private CA, and wrong credentials are named."""
    with s3_target(tmp_path / "s3", tls=True) as served:
        target = served.target
        assert_fails(save(target, data), "DEADLINE_EXCEEDED", "backups are not at")
        shutil.copytree(template, served.directory, dirs_exist_ok=True)
        asyncio.run(restore(target, asyncio.run(save(target, data)).id, tmp_path / "restored"))
        assert described(tmp_path / "restored") == described(data)
        target.environment["AWS_SECRET_ACCESS_KEY"] = "wrong"
        assert_fails(save(target, data), "PERMISSION_DENIED", "--env-file")
        target.ClearField("ca_pem")
        assert_fails(save(target, data), "PERMISSION_DENIED", "--ca-file")


@pytest.mark.slow
@both_versions
def test_sftp(template: Path, data: Path, tmp_path: Path) -> None:
    """SFTP works, but only with the right keys at both ends."""
    with sftp_target(tmp_path / "sftp") as served:
        target = served.target
        assert_fails(save(target, data), "DEADLINE_EXCEEDED", "backups are not at")
        shutil.copytree(template, served.directory, dirs_exist_ok=True)
        asyncio.run(restore(target, asyncio.run(save(target, data)).id, tmp_path / "restored"))
        assert described(tmp_path / "restored") == described(data)
        target.ssh_key = (tmp_path / "sftp/host_key").read_bytes()
        assert_fails(save(target, data), "PERMISSION_DENIED", "--ssh-key")
        # A line that has passed through restic, which may lose it, has a prefix.
        assert_fails(save(target, data), "PERMISSION_DENIED", "access (ann@")
        target.known_hosts = "* " + (tmp_path / "sftp/key.pub").read_text()
        assert_fails(save(target, data), "PERMISSION_DENIED", "--known-hosts")
    assert_fails(save(target, data), "DEADLINE_EXCEEDED")


@pytest.mark.long
@both_versions
def test_a_silent_target(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that accepts connections and never answers is unreachable, as is one that is gone."""
    monkeypatch.setattr(defaults, "BACKUP_TARGET_ANSWER_MS", 2000)
    with s3_target(tmp_path / "s3") as served:
        served.process.send_signal(signal.SIGSTOP)
        assert_fails(save(served.target, data), "DEADLINE_EXCEEDED")
    assert_fails(save(served.target, data), "DEADLINE_EXCEEDED")


@pytest.mark.long
@both_versions
def test_full_disks(template: Path, target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """A full target is named as such, and gets no backup."""
    with small_disk(tmp_path / "sftp/backups"), sftp_target(tmp_path / "sftp") as served:
        shutil.copytree(template, served.directory, dirs_exist_ok=True)
        for full in (BackupTarget(url=str(served.directory)), served.target):
            assert_fails(save(full, data), "OUT_OF_RANGE", "target is full")
        assert not list(served.directory.glob("volumes/data/snapshots/*"))
    saved = asyncio.run(save(target, data))
    with small_disk(tmp_path / "restored"), pytest.raises((RelayFailed, NoSpace), match="orch system df"):
        asyncio.run(restore(target, saved.id, tmp_path / "restored"))


@pytest.mark.long
@both_versions
def test_damage(target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """A wrong key, a missing backup, and changed or missing data are told apart."""
    saved = asyncio.run(save(target, data))
    repository = ResticRepository(target, VOLUME)
    asyncio.run(repository.check())
    assert_fails(ResticRepository(target, Repository(name="state", password="wrong")).backups(), "UNAUTHENTICATED")
    assert_fails(restore(target, "0123abcd", tmp_path / "none"), "NOT_FOUND")
    pack = max(tmp_path.glob("target/volumes/data/data/*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(b"damage" + pack.read_bytes()[6:])
    assert_fails(repository.check(), "DATA_LOSS")
    assert_fails(restore(target, saved.id, tmp_path / "changed"), "DATA_LOSS")
    pack.unlink()
    assert_fails(restore(target, saved.id, tmp_path / "missing"), "DATA_LOSS")
    (tmp_path / "target/volumes/data/snapshots" / ("0" * 64)).write_bytes(os.urandom(200))
    assert asyncio.run(repository.backups()) == [saved]
    assert repository.warnings


@pytest.mark.long
@both_versions
def test_a_backup_of_other_paths(target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """A snapshot that somebody else has made is not listed, and cannot write outside the volume."""
    by_hand = ["restic", "--no-cache", "--repo", f"{target.url}/{VOLUME.name}", "backup", str(data)]
    subprocess.run(by_hand, env=os.environ | {"RESTIC_PASSWORD": VOLUME.password}, check=True)
    assert asyncio.run(ResticRepository(target, VOLUME).backups()) == []
    (snapshot,) = tmp_path.glob("target/volumes/data/snapshots/*")
    assert_fails(restore(target, snapshot.name, tmp_path / "restored"), "FAILED_PRECONDITION")


@pytest.mark.long
@both_versions
def test_the_death_of_a_host(target: BackupTarget, data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restic is confined and dies with orchd. It leaves no backup, and its lock does not stop the retention."""
    asyncio.run(save(target, data))
    newest = asyncio.run(save(target, data, 1_790_000_000_124))
    (data / "endless").touch()
    os.truncate(data / "endless", 1 << 40)
    locks = tmp_path / "target/volumes/data/locks"
    with subprocess.Popen(["unshare", "--uts", sys.executable, "-c", SAVING, target.url, data, "dead"]) as orchd:
        try:
            wait_for(lambda: list(locks.glob("?" * 64)), "restic has its lock")
            fork_server = int(Path(f"/proc/{orchd.pid}/task/{orchd.pid}/children").read_text())
            pid = int(Path(f"/proc/{fork_server}/task/{fork_server}/children").read_text())
            assert VOLUME.password not in Path(f"/proc/{pid}/cmdline").read_text()
            assert "CapPrm:\t0000000000000002" in Path(f"/proc/{pid}/status").read_text()
            assert not Path(f"/proc/{pid}/root/etc/shadow").exists()
            orchd.send_signal(signal.SIGSTOP)
            os.kill(fork_server, signal.SIGKILL)  # Otherwise it would let restic remove its lock.
        finally:
            orchd.kill()
    wait_for(lambda: stat_fields(pid)[:1] in ([], [b"Z"]), "restic has ended")

    monkeypatch.setattr(defaults, "BACKUP_LOCK_WAIT_MS", 0)
    repository = ResticRepository(target, VOLUME)
    asyncio.run(repository.keep_only(Retention(), now_ms=newest.time_unix_ms, min_age_ms=0, team="shop"))
    asyncio.run(repository.prune())
    assert asyncio.run(repository.backups()) == [newest]
    assert not list(locks.iterdir())


@pytest.mark.long
@both_versions
def test_whatever_was_saved_is_restored_or_reported(target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """A tree that is too deep for a move comes back. A link that restic has changed gets a warning."""
    deep = "d/" * (defaults.VOLUME_DEPTH + 5)
    (data / deep).mkdir(parents=True)
    os.mknod(data / deep / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    (data / "latin").symlink_to(os.fsdecode(b"caf\xe9"))
    restored = tmp_path / "restored"
    report = asyncio.run(restore(target, asyncio.run(save(target, data)).id, restored))
    assert not list((restored / deep).iterdir())
    is_changed = (restored / "latin").readlink() != (data / "latin").readlink()
    assert any("symbolic links" in each for each in report.warnings) == is_changed


@pytest.mark.long
@both_versions
def test_read_only_access(target: BackupTarget, data: Path, tmp_path: Path) -> None:
    """It is enough for a restore. The test of writing notices it, and also an account that cannot delete."""
    saved = asyncio.run(save(target, data))
    shutil.copytree(target.url, tmp_path / "sftp/backups")
    with sftp_target(tmp_path / "sftp") as served:
        asyncio.run(ResticRepository(served.target, VOLUME).test_writing())
        assert not list(served.directory.glob("volumes/data/locks/*"))
    for options in ("-R", "-P remove"):
        with sftp_target(tmp_path / "sftp", options=options) as served:
            asyncio.run(restore(served.target, saved.id, tmp_path / options))
            assert_fails(ResticRepository(served.target, VOLUME).test_writing(), "PERMISSION_DENIED")


@pytest.mark.long
@both_versions
def test_retention_spares_the_backups_of_a_deleted_volume(target: BackupTarget, data: Path) -> None:
    """It still thins out those of the new volume with that name."""
    old, _, newest = (asyncio.run(save(target, data, 1_790_000_000_000 + step * 1000)) for step in range(3))
    repository = ResticRepository(target, VOLUME)
    asyncio.run(
        repository.keep_only(
            Retention(), now_ms=newest.time_unix_ms, min_age_ms=0, team="shop", kept_until_ms=old.time_unix_ms
        )
    )
    assert asyncio.run(repository.backups()) == [old, newest]


@pytest.mark.slow
def test_no_retention_forgets_recent_backups(target: BackupTarget, data: Path) -> None:
    """Backups within the minimum age stay, and so does the newest one before them."""
    _, *kept = (asyncio.run(save(target, data, 1_790_000_000_000 + step * 1000)) for step in range(4))
    repository = ResticRepository(target, VOLUME)
    asyncio.run(repository.keep_only(Retention(last=1), now_ms=kept[-1].time_unix_ms, min_age_ms=1500, team="shop"))
    assert asyncio.run(repository.backups()) == kept
