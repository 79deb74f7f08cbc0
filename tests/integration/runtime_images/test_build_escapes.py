"""Hostile build steps cannot read or remove files of the host. Decoy files stand in for those."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from orch_builder.errors import BuildError
from orch_images.layers.merged import MergedTree
from orch_images.store import ImageStore
from support.building import DirectoryBuilder

Context = Callable[..., Path]


def test_mount_point_cleanup_follows_no_link(builder: DirectoryBuilder, context: Context, tmp_path: Path) -> None:
    """A step that replaces the parent of a mount point with a link removes nothing on the host (CVE-2024-23652)."""
    decoy = tmp_path / "decoy"
    (decoy / "directory").mkdir(parents=True)
    (decoy / "file").touch()
    mounts = "--mount=type=tmpfs,target=/a/file --mount=type=tmpfs,target=/a/directory"
    builder.build_directory(context(f"RUN {mounts} mv /a /b && ln -s {decoy} /a\n"), tag="t")
    assert sorted(path.name for path in decoy.iterdir()) == ["directory", "file"]


@pytest.mark.parametrize("kind", ["bind", "cache"])
@pytest.mark.parametrize("source", ["/link", "/lin*"])
def test_mount_source_follows_no_link_to_the_host(
    builder: DirectoryBuilder, store: ImageStore, context: Context, tmp_path: Path, *, kind: str, source: str
) -> None:
    """A link as the source of a mount is resolved inside its stage (like CVE-2024-23651)."""
    decoy = tmp_path / "decoy"
    decoy.mkdir()
    (decoy / "secret").touch()
    directory = context(
        f"RUN ln -s {decoy} /link\nFROM scratch\nCOPY --from=0 /bin /bin\n"
        f"RUN --mount=type={kind},from=0,source={source},target=/m cp /m/secret /stolen || true\n"
    )
    with suppress(BuildError):
        image = builder.build_directory(directory, tag="t")
        assert MergedTree(store.lower_dirs(image)).lookup("/stolen") is None
