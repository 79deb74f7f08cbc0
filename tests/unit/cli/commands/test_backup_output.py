"""What the commands for backups print."""

import argparse
import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from orch_agent.backups.service import _Step
from orch_cli.commands import backup
from orch_cli.commands.volume import _standby
from orch_cli.handler import CommandHandler
from orch_cli.output.transfers import describe_transfer
from orch_proto.backups_pb2 import BackupCall
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LOST


@pytest.mark.parametrize(("name", "volume", "subject"), [("state", "", "the state"), ("volumes/db", "db", "db")])
def test_progress_names_the_step_and_its_subject(name: str, volume: str, subject: str) -> None:
    """The state is not called an image, and no bytes are counted before the work begins."""
    step = _Step(BackupCall(target={"url": "/mnt"}, repositories=[{"name": name, "password": "key"}]))
    assert describe_transfer(step.progress) == f"preparing {subject}"
    step.begin_saving(11_000, volume)
    assert describe_transfer(step.progress) == f"saving {subject}, 0 of 11 kB"


@pytest.mark.parametrize(
    ("handler", "words", "hint"),
    [
        (backup.LS, "", "orch backup target set URL"),
        (backup.LS, "typo", "no backup of typo"),
    ],
)
def test_the_next_step_is_named(
    handler: CommandHandler, words: str, hint: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """An empty table is explained."""
    cluster = AsyncMock()
    cluster.backups.list.return_value = []
    cluster.cluster.info.return_value.troubled_backups = []
    cluster.cluster.info.return_value.cluster.recovery_mode_since_unix_ms = 0
    monkeypatch.setattr(backup, "connect", lambda _: nullcontext(cluster))
    parser = argparse.ArgumentParser()
    handler.configure(parser)
    asyncio.run(handler.run(parser.parse_args(words.split())))
    assert hint in capsys.readouterr().err


def test_the_standby_of_a_lost_volume_may_be_newer_than_its_record() -> None:
    """After a cluster restore, the record is as old as the backup of the state."""
    assert _standby(LocalVolume(standby_node="node", state=VOLUME_COPY_STATE_LOST)).endswith(" or later")
    assert "later" not in _standby(LocalVolume(standby_node="node"))
