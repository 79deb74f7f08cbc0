"""Tasks have /etc/mtab."""

from pathlib import Path

import pytest

from orch_agent.task.setup.files import write_init_files


@pytest.mark.needs("root")
@pytest.mark.parametrize("image", ["empty", "stale file", "linked etc"])
def test_link_is_made_inside_the_layer(tmp_path: Path, image: str) -> None:
    """The link hides a stale file, stays inside the root, and survives a second preparation."""
    lower, upper, outside = directories = [tmp_path / name for name in ("lower", "upper", "outside")]
    for directory in directories:
        directory.mkdir()
    etc = upper / "etc"
    if image == "stale file":
        (lower / "etc").mkdir()
        (lower / "etc/mtab").touch()
    elif image == "linked etc":
        (lower / "etc").symlink_to(outside)
        etc = upper / outside.relative_to("/")
    for _ in range(2):
        write_init_files(str(upper), [str(lower)])
    assert (etc / "mtab").readlink() == Path("/proc/mounts")
    assert not list(outside.iterdir())
