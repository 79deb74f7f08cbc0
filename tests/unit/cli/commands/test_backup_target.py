"""The files that the options of a backup target name."""

import argparse
from pathlib import Path

import pytest

from orch_cli.commands.backup_target import add_target_options, read_recovery_key, read_target
from orch_cli.errors import UsageError


def test_credentials_are_read_and_never_quoted(tmp_path: Path) -> None:
    """A file that a shell can source works, and an error has only the number of a line."""
    file = tmp_path / "keys.env"
    parser = argparse.ArgumentParser()
    add_target_options(parser)
    arguments = parser.parse_args([f"--env-file={file}", f"--key-file={file}"])
    with pytest.raises(UsageError, match="No such file"):
        read_target("s3:host/bucket", arguments)
    file.write_text("export AWS_SECRET_ACCESS_KEY='a$b'\n")
    assert read_target("s3:host/bucket", arguments).environment == {"AWS_SECRET_ACCESS_KEY": "a$b"}
    file.write_text("KEY hunter2\n")
    with pytest.raises(UsageError, match="line 1") as raised:
        read_target("s3:host/bucket", arguments)
    assert "hunter2" not in str(raised.value)
    with pytest.raises(UsageError, match="only the key"):
        read_recovery_key(arguments)
