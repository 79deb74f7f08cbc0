"""A real registry on the loopback of one node of a playground, which no other node reaches."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.cluster.playground_driver import Playground, on_node
from support.images.archives import config_of, directory_entry, entry, symlink, tar
from support.images.registries import Content, RealRegistry, image


def busybox_image(busybox: str, note: str) -> Content:
    """Returns an image that sleeps. `note` makes it unique."""
    layer = tar(
        directory_entry("bin"),
        entry("bin/busybox", Path(busybox).read_bytes(), mode=0o755),
        symlink("bin/sleep", "busybox"),
        symlink("bin/cat", "busybox"),
        entry("note", note.encode()),
    )
    return image([layer], config=config_of([layer], Cmd=["/bin/sleep", "1000"]))


@contextmanager
def registry_on_first_node(playground: Playground, *, requires_login: bool = False) -> Iterator[RealRegistry]:
    """Runs the registry. Use `on_node` to connect to it."""
    layout = playground.folder / f"registry-{os.urandom(4).hex()}"
    layout.mkdir()
    registry = on_node(playground.node, lambda: RealRegistry(layout, requires_login=requires_login).__enter__())
    try:
        yield registry
    finally:
        registry.__exit__()
