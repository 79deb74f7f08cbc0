"""The times that --since and --until take."""

import os
import subprocess
import sys

from orch_cli.options.values import parse_time


def test_a_time_without_an_offset_is_local() -> None:
    """The same text means the same time as it does to docker and date."""
    code = "from orch_cli.options.values import parse_time; print(parse_time('1970-01-02 09:00'))"
    assert int(subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"TZ": "JST-9"})) == 86_400_000


def test_the_epoch_is_a_time() -> None:
    """Requests take 0 for no time at all, so --since 0 would show nothing of the past."""
    assert parse_time("0") > parse_time("") == 0
