"""``x-orch.backup`` on volumes."""

import pytest

from orch_manager.stacks.changes import field_changes
from orch_proto.backups_pb2 import BackupPolicy
from support.compose.loading import load, problems, service_problems

LONG = BackupPolicy(cron="0 3,15 * * *", time_zone="Europe/Berlin", max_pause_ms=60_000, keep={"daily": 7})


def file(volume: str) -> str:
    return f"services: {{db: {{image: db, volumes: ['data:/d']}}}}\nvolumes:\n  data: {{{volume}}}"


@pytest.mark.parametrize("name", ["name: data", "name: 'data-{{ .Task.Slot }}'"])
@pytest.mark.parametrize(
    ("volume", "policy"),
    [
        ("x-orch: {backup: '@daily'}", BackupPolicy(cron="@daily")),
        ("x-orch: {backup: '@daily'}, labels: {orch.backup: '@hourly'}", BackupPolicy(cron="@daily")),
        ("x-orch: {backup: {cron: '0 3,15 * * *', time_zone: Europe/Berlin, max_pause: 1m, keep: {daily: 7}}}", LONG),
        ("labels: {orch.backup: '0 3,15 * * *,keep.daily=7, time_zone=Europe/Berlin,max_pause=1m'}", LONG),
    ],
)
def test_each_spelling_sets_only_the_policy(name: str, volume: str, policy: BackupPolicy) -> None:
    """The services stay the same, so nothing restarts."""
    spec = load(file(f"{name}, {volume}")).spec
    assert [each.backup for each in spec.volumes] == [policy]
    assert spec.services == load(file(name)).spec.services


@pytest.mark.parametrize("volume", ["", "x-orch: {backup: off}", "labels: {orch.backup: 'off'}"])
def test_no_backup(volume: str) -> None:
    """A backup is never implied."""
    assert not load(file(volume)).spec.volumes[0].HasField("backup")


@pytest.mark.parametrize(
    ("volume", "message"),
    [
        ("x-orch: {backup: daily}", "not a valid cron"),
        ("x-orch: {backup: nightly}", '"@daily"'),
        ("x-orch: {backup: true}", '"@daily"'),
        ("x-orch: {backup: false}", '"off"'),
        ("x-orch: {backup: 'yes'}", "not a valid cron"),
        ("x-orch: {backup: {keep: {daily: 1}}}", "not a valid cron"),
        ("x-orch: {backups: '@daily'}", "backup"),
        ("backup: '@daily'", "move it to the x-orch of a volume"),
        ("x-orch: {backup: {cron: '@daily', time_zone: Mars}}", "time_zone: 'Mars'"),
        ("x-orch: {backup: {cron: '@daily', keep: 7}}", "keep"),
        ("x-orch: {backup: {cron: '@daily', keep: {daily: 0}}}", "would keep no backup"),
        ("x-orch: {backup: {cron: '@daily', keep: {daily: 99999999999}}}", "from 0 to 999"),
        ("labels: {orch.backup: '@daily,daily=1'}", "keep.daily"),
        ("x-orch: {backup: '@daily'}, external: true", "together with external"),
        ("x-orch: {backup: '@daily'}, driver_opts: {o: bind, device: /x}", "driver_opts cannot have a backup"),
        ("x-orch: {backup: '@daily'}, name: 'd-{{.Node.ID}}'", "only one placeholder"),
        ("x-orch: {backup: '@daily'}, name: 'd1{{.Task.Slot}}'", "no digit beside it"),
    ],
)
def test_mistakes_are_refused_with_their_line(volume: str, message: str) -> None:
    """No mistake leaves a volume without a backup in silence."""
    (problem,) = problems(file(volume))
    assert problem.startswith("a.yml:3: volumes.data")
    assert message in problem


def test_true_is_not_a_schedule() -> None:
    """The error says what to write."""
    assert "write minute, hour" in " ".join(problems(file("x-orch: {backup: true}")))


def test_a_backup_on_a_service_says_where_it_belongs() -> None:
    """All other keys of x-orch are on services."""
    assert "x-orch of a volume" in service_problems("x-orch: {backup: '@daily'}")[0]


def test_a_plan_uses_the_keys_of_the_file() -> None:
    """It shows what changes."""
    old, new = (load(file(each)).spec.volumes[0] for each in ("", "labels: {orch.backup: '@daily,max_pause=1m'}"))
    assert {change.path for change in field_changes(old, new)} == {"x-orch.backup.cron", "x-orch.backup.max_pause"}
