"""Which log files a node deletes."""

import os
from collections import Counter

import pytest

from orch_agent.daemon.options import read_options
from orch_agent.logs.log_origin import LogOrigin
from orch_agent.logs.log_retention import KeptFile, Retention, files_to_delete, marks_to_keep
from orch_model.services.container_settings import log_limits
from orch_proto import defaults
from orch_proto.specs_pb2 import TaskSpec


def disk(size: int = 1000, free: int = 800, inodes: int = 0, free_inodes: int = 0) -> os.statvfs_result:
    return os.statvfs_result((1, 1, size, free, free, inodes, free_inodes, free_inodes, 0, 255))


def files(service: str, count: int, owner: str = "", *, is_open: bool = False) -> list[KeptFile]:
    """Returns files of one byte and one inode, each a millisecond newer than the last."""
    origin = LogOrigin(owner=owner, service_name=service)
    return [KeptFile(service, origin, number, 1, 1, is_open) for number in range(count)]


def losses(kept: list[KeptFile], usage: os.statvfs_result) -> Counter[str]:
    return Counter(file.key for file in files_to_delete(kept, Retention(), usage, 0))


def test_old_files_expire_unless_a_task_writes_to_them() -> None:
    old = files("web", 10)
    assert files_to_delete(old + files("db", 1, is_open=True), Retention(age_ms=5), disk(), 8) == old[:4]


@pytest.mark.parametrize("is_open", [False, True])
def test_a_noisy_service_loses_only_its_own_oldest_files(*, is_open: bool) -> None:
    noisy = files("noisy", 150, is_open=is_open)
    assert files_to_delete(files("quiet", 30) + noisy, Retention(), disk(), 0) == noisy[:80]


def test_many_services_do_not_push_out_another_team() -> None:
    many = [file for number in range(50) for file in files(f"blog_{number}", 3, "blog")]
    lost = losses(many + files("shop_web", 50, "shop"), disk())
    assert (lost["shop_web"], set(lost.values())) == (0, {2})


@pytest.mark.parametrize(("free", "lost"), [(120, 0), (100, 20), (0, 90)])
def test_the_budget_shrinks_with_the_disk_but_keeps_the_newest_lines(free: int, lost: int) -> None:
    assert losses(files("web", 100), disk(free=free)).total() == lost


def test_logs_do_not_shrink_to_nothing_while_the_disk_stays_full() -> None:
    """Another program takes whatever each round has freed."""
    kept = files("web", 1000)
    for _ in range(20):
        kept = kept[len(files_to_delete(kept, Retention(), disk(size=100_000, free=0), 0)) :]
    assert len(kept) == 100


def test_inodes_are_shared_like_bytes() -> None:
    kept = files("job", 60) + files("web", 10) + files("db", 5, is_open=True)
    assert losses(kept, disk(inodes=1000, free_inodes=80)) == {"job": 40}


def test_a_team_cannot_push_out_the_marks_of_another() -> None:
    flood = {LogOrigin(owner="blog", slot=slot): 2 for slot in range(defaults.LOG_EXPIRY_MARKS)}
    kept = marks_to_keep({LogOrigin(owner="shop"): 1} | flood)
    assert (len(kept), kept[LogOrigin(owner="shop")]) == (defaults.LOG_EXPIRY_MARKS, 1)


@pytest.mark.parametrize(
    ("options", "limits"),
    [({}, (10 << 20, 100)), ({"max-size": "1m"}, (1 << 20, 3)), ({"max-file": "2"}, (10 << 20, 2))],
)
def test_only_a_task_without_limits_gets_more_files(options: dict[str, str], limits: tuple[int, int]) -> None:
    spec = TaskSpec()
    spec.log_driver.options.update(options)
    assert log_limits(spec.log_driver, Retention().files_per_log(disk(size=1 << 40))) == limits


def test_the_daemon_sets_age_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ORCHD_KEEP_LOGS", "1h")
    assert read_options(["--keep-logs-size=1g"]).log_retention == Retention(3_600_000, 1 << 30)
    with pytest.raises(SystemExit):
        read_options(["--keep-logs=0"])
