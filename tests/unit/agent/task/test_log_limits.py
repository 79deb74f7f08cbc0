"""A node limits the size of a task's log, whatever the service requests."""

from pathlib import Path

from orch_agent.task.setup.container_config import log_options
from orch_proto import defaults
from orch_proto.objects_pb2 import Task


def test_log_options_are_capped() -> None:
    """Neither the total size nor the number of files can exceed its limit."""
    task = Task()
    task.spec.log_driver.options.update({"max-size": "900g", "max-file": "1000000000"})
    options = log_options(task, Path("log"))
    assert options is not None
    assert options.max_files == defaults.LOG_FILES_LIMIT
    assert 0 < options.max_bytes * options.max_files <= defaults.LOG_TOTAL_BYTES


def test_log_options_are_written_as_in_stack_files() -> None:
    """A size can have any of Docker's suffixes, and -1 selects the default."""
    task = Task()
    task.spec.log_driver.options.update({"max-size": "1.5 MiB", "max-file": "-1"})
    options = log_options(task, Path("log"))
    assert options is not None
    assert (options.max_bytes, options.max_files) == (3 << 19, defaults.LOG_MAX_FILES)


def test_many_small_files_become_fewer_and_larger() -> None:
    """Each rotation renames them all. One pipe full of empty lines would hold up all tasks for a million renames."""
    task = Task()
    for size, count, expected in (("4k", "1000", (65_015, 63)), ("1k", "5", (1024, 5)), ("1m", "999", (1 << 20, 999))):
        task.spec.log_driver.options.update({"max-size": size, "max-file": count})
        options = log_options(task, Path("log"))
        assert options is not None
        assert (options.max_bytes, options.max_files) == expected
