"""What a node decides about backups without running restic."""

import asyncio
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from orch_agent.backups import failures, restic, tags
from orch_agent.backups.locks import ResticLock, stale_after_s
from orch_agent.backups.repository import ResticRepository
from orch_agent.backups.service import BackupCalls
from orch_agent.backups.snapshots.rsync import SpaceReservations
from orch_agent.backups.state import read_newest_state, short_listing
from orch_agent.errors import RelayFailed
from orch_model.backups.targets import target_problem
from orch_model.backups.times import at_option, backups_until
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupCall, BackupTarget, Repository, Retention, SavedBackup
from orch_proto.node_pb2 import RelayInput, RelayResult

SSH: dict[str, Any] = {"ssh_key": b"PRIVATE KEY", "known_hosts": "host key"}
DIRECTORY = BackupTarget(url="/mnt/backups")
STATE = Repository(name="state", password="key")


@pytest.mark.parametrize(
    ("target", "is_valid"),
    [
        (DIRECTORY, True),
        (BackupTarget(url="s3:s3.example.com/bucket/path"), True),
        (BackupTarget(url="s3:https://[2001:db8::1]:9000/bucket"), True),
        (BackupTarget(url="sftp:ann@host:backups", **SSH), True),
        (BackupTarget(url="sftp://ann@host:22//srv", **SSH), True),
        (BackupTarget(url="/"), False),
        (BackupTarget(url="/mnt/.."), False),
        (BackupTarget(url="rclone:remote:"), False),
        (BackupTarget(url="s3:https://host"), False),
        (BackupTarget(url="s3:https://ann:hunter2@host/bucket"), False),
        (BackupTarget(url="s3:host/bucket", environment={"RESTIC_PASSWORD_COMMAND": "hunter2"}), False),
        (BackupTarget(url="sftp:ann@-oProxyCommand:path", **SSH), False),
        (BackupTarget(url="sftp:ann@host:backups"), False),
    ],
)
def test_targets(*, target: BackupTarget, is_valid: bool) -> None:
    """A target cannot make restic run a program, and its refusal quotes no secret."""
    problem = target_problem(target)
    assert (not problem) == is_valid
    assert "hunter2" not in problem


def test_stale_locks() -> None:
    """Another node gets time to end its restic. A person's lock stays until it expires."""
    now = datetime(2026, 1, 1, tzinfo=UTC)
    assert stale_after_s(ResticLock(now, username=restic.USER), now, has_exited=True) == 0
    assert stale_after_s(ResticLock(now, username=restic.USER), now, has_exited=False)
    assert stale_after_s(ResticLock(now, username="root"), now, has_exited=False) is None
    assert stale_after_s(ResticLock(now, username="root"), now + timedelta(hours=1), has_exited=False) == 0


def test_an_outage_is_not_damage() -> None:
    """A check that loses its connection does not declare the repository damaged."""
    lines = ["pack 12 failed to download: dial tcp: connection refused", "Fatal: repository contains errors"]
    assert failures.explain(lines).fault is failures.UNREACHABLE


def test_names_do_not_decide_an_error() -> None:
    """A volume gets its repository whatever it and the bucket are called."""
    lines = ["Fatal: unable to open config file: key does not exist", "s3:host/signatures/volumes/accessdenied"]
    assert failures.explain(lines).fault is failures.NO_REPOSITORY


def test_a_cut_state_is_not_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the leader hangs up before the end of the data, restic never starts."""
    run = AsyncMock()
    monkeypatch.setattr(restic, "run", run)
    client = AsyncMock()
    client.next_input.side_effect = [RelayInput(data=b"half"), None]
    call = BackupCall(step=BackupCall.STEP_SAVE_STATE, target=DIRECTORY, repositories=[STATE])
    asyncio.run(BackupCalls(Mock(), Mock(), Mock(), tmp_path).serve(call, client))
    assert client.send.call_args.args[0].error.code == "CANCELLED"
    run.assert_not_called()


def test_an_incomplete_backup_is_forgotten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot that lacks unreadable files must not become the newest backup."""
    commands = []

    async def run(_target: BackupTarget, _repository: Repository, command: restic.Command) -> None:
        commands.append(command.arguments)
        if command.source:
            output = asyncio.StreamReader()
            output.feed_data(b'{"snapshot_id": "0123abcd"}\n')
            output.feed_eof()
            await command.read_output(output)
            raise failures.explain(["Warning: at least one source file could not be read"])

    monkeypatch.setattr(restic, "run", run)
    with pytest.raises(RelayFailed, match="could not be read"):
        asyncio.run(ResticRepository(DIRECTORY, STATE).save_directory(tmp_path, SavedBackup()))
    assert commands[-1] == ["forget", "0123abcd"]


def test_the_retention_spares_the_present_and_other_teams(monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup from the future takes no other's place, and the new owner of a name forgets only its own."""
    run = AsyncMock(return_value=(b"[]", []))
    monkeypatch.setattr(ResticRepository, "_output", run)
    backups = [SavedBackup(team="old"), *(SavedBackup(team="new", time_unix_ms=each) for each in (1, 2, 99))]
    monkeypatch.setattr(ResticRepository, "backups", AsyncMock(return_value=backups))
    asyncio.run(ResticRepository(DIRECTORY, STATE).keep_only(Retention(daily=3), now_ms=2, min_age_ms=0, team="new"))
    wanted = {"--keep-last=2", "--keep-daily=4", "--keep-weekly=0", "--tag=orch,team=new", "--keep-tag=team=old"}
    assert wanted <= set(run.call_args.args)


def test_copies_share_the_disk_only_if_they_fit_together(tmp_path: Path) -> None:
    """A small copy starts beside a large one, and a second large one waits for the first."""
    large_bytes = shutil.disk_usage(tmp_path).free * 6 // 10

    async def scenario() -> None:
        space = SpaceReservations()
        release = await space.reserve(tmp_path, large_bytes)
        release_small = await space.reserve(tmp_path, 1)
        release_small()
        second = asyncio.create_task(space.reserve(tmp_path, large_bytes))
        await asyncio.sleep(0)
        assert not second.done()
        release()
        await second

    asyncio.run(scenario())


def test_an_earlier_state_can_be_chosen(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the newest is damaged, the advice has the time to ask for. No command lists them without a cluster."""
    backups = [SavedBackup(time_unix_ms=each) for each in (1500, 2500, 2**42)]
    monkeypatch.setattr(restic, "run", AsyncMock())
    monkeypatch.setattr(ResticRepository, "backups", AsyncMock(return_value=backups))
    read_file = AsyncMock(side_effect=[failures.ResticFailed(failures.DAMAGED), None])
    monkeypatch.setattr(ResticRepository, "read_file", read_file)
    with pytest.raises(RelayFailed) as raised:
        asyncio.run(read_newest_state(DIRECTORY, "key"))
    assert "--at 1970-01-01T00:00:01Z" in raised.value.advice
    assert asyncio.run(read_newest_state(DIRECTORY, "key", 1000))[0] == backups[0]


def test_a_later_restic_takes_the_place_of_one_that_is_too_old(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The advice works without a restart of orchd."""

    def install(version: str) -> str:
        program = tmp_path / version / "restic"
        program.parent.mkdir()
        program.write_text(f"#!/bin/sh\necho restic {version} compiled with go1.18.1 on linux/amd64\n")
        program.chmod(0o755)
        monkeypatch.setenv("PATH", str(program.parent), prepend=":")
        return str(program)

    install("0.12.1")
    with pytest.raises(RelayFailed, match="/usr/local/bin/restic"):
        restic._launch(DIRECTORY, STATE, restic.Command(["init"]))
    later = install("0.18.0")
    assert restic._launch(DIRECTORY, STATE, restic.Command(["init"])).command[0] == later


@pytest.mark.parametrize(
    ("url", "host", "port"),
    [("sftp:Ann@nas:2026/a:b", "nas", 22), ("sftp://Ann@nas:23//a", "nas", 23), ("sftp://Ann@[::1]/a", "::1", 22)],
)
def test_ssh_gets_the_server_of_the_url(url: str, host: str, port: int) -> None:
    """A colon starts the path in one form, and the port in the other."""
    assert restic._ssh_server(url) == f"HostName {host}\nUser Ann\nPort {port}\n"


def test_a_backup_of_a_replaced_cluster_is_restored_only_by_its_exact_time() -> None:
    """What that cluster saved before it was replaced still counts."""
    snapshots = []
    for minute, generation in enumerate((0, 1, 0), start=1):
        options = tags.to_options(SavedBackup(generation=generation))
        values = [option.removeprefix("--tag=") for option in options[1:]]
        snapshots.append(tags.ResticSnapshot(str(minute), datetime.fromtimestamp(minute * 60, UTC), values))
    before, restored, stale = backups = tags.to_backups("state", snapshots)
    for at_ms in (0, 200_000):
        chosen, (warning,) = backups_until(backups, at_ms, 300_000)
        assert chosen == [before, restored]
        assert at_option(stale) in warning
    assert backups_until(backups, stale.time_unix_ms, 300_000) == (backups, [])


def test_the_states_of_a_busy_cluster_fit_into_one_message() -> None:
    """The listing still names every image that any state needs, because the others are forgotten."""
    images = [f"sha256:{number:064}" for number in range(11)]
    state = SavedBackup(id="12345678", repository="state", image_ids=images[1:], base_images=images[1:])
    listed = short_listing([SavedBackup(image_ids=images[:1]), *[state] * 200_000, SavedBackup(id="newest")])
    assert RelayResult(backups=listed).ByteSize() < defaults.MESSAGE_BYTES / 2
    assert listed[-1].id == "newest"
    assert {image for each in listed for image in each.image_ids} == set(images)
