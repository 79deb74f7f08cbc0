"""Persists a playground's options and the identities of its daemons."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from orch import FailedPrecondition, NotFound
from orch_playground.layout import DEFAULT_SUBNET, NAMESPACES, Layout, NodeLayout, selected_name
from orch_playground.processes import ProcessId

if sys.platform != "win32":
    import fcntl

#: A valid record is only a few hundred bytes long.
_MAX_BYTES: Final = 64 * 1024


@dataclass(frozen=True)
class PlaygroundRecord:
    """The options that a playground was created with.

    Args:
        layout: Its names, paths and addresses.
        managers: The number of initial managers, which are the first nodes.
        show_metrics: Whether metrics are served on the nodes' addresses.
        share_images: Whether the nodes share one image store.
    """

    layout: Layout
    managers: int
    show_metrics: bool
    share_images: bool

    def is_manager(self, node: NodeLayout) -> bool:
        """Returns whether the node started as a manager. Its role may have changed since."""
        return node.number <= self.managers

    @property
    def daemons(self) -> dict[str, ProcessId]:
        """The most recent daemon process of each node and etcd member, by hostname, even if it has exited."""
        identities = ((node.hostname, daemon_of(node)) for node in self.layout.hosts)
        return {hostname: identity for hostname, identity in identities if identity is not None}

    def create(self) -> None:
        """Creates the playground's record file, which reserves its name before anything else is created.

        Raises:
            FailedPrecondition: A playground with this name already exists.
        """
        path = self.layout.record
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            with path.open("x", encoding="utf-8") as file:
                file.write(self._text())
        except FileExistsError as error:
            raise FailedPrecondition(
                f"cannot start playground {self.layout.name}",
                "it already exists",
                f"check it with: orch playground status{name_option(self.layout.name)}, "
                f"or remove it with: orch playground down{name_option(self.layout.name)}",
            ) from error

    def save(self) -> None:
        """Overwrites the playground's record file in place, with a single write.

        The caller must hold `lock`. That lock is on this very file, so the file cannot be replaced by a rename. The
        file is not truncated, so the new content must not be shorter than the old.
        """
        with self.layout.record.open("r+", encoding="utf-8") as file:
            file.write(self._text())
            file.flush()
            os.fsync(file.fileno())

    def _text(self) -> str:
        return json.dumps(
            {
                "name": self.layout.name,
                "subnet": str(self.layout.subnet),
                "node_count": self.layout.node_count,
                "has_etcd": self.layout.has_etcd,
                "managers": self.managers,
                "show_metrics": self.show_metrics,
                "share_images": self.share_images,
            }
        )


def save_daemon(node: NodeLayout, identity: ProcessId) -> None:
    """Atomically saves the PID and start time of a playground node's daemon."""
    temporary = node.daemon_file.with_suffix(".new")
    temporary.write_text(f"{identity.pid} {identity.start_time}", encoding="ascii")
    temporary.rename(node.daemon_file)


def daemon_of(node: NodeLayout) -> ProcessId | None:
    """Returns the process of a node's most recent daemon, which may have exited, or None if none is recorded."""
    try:
        pid, start_time = node.daemon_file.read_text(encoding="ascii").split()
        return ProcessId(int(pid), int(start_time))
    except FileNotFoundError, ValueError:
        return None


@contextmanager
def lock(layout: Layout) -> Iterator[None]:
    """Holds the lock that serialises commands which start, kill or partition nodes.

    Raises:
        NotFound: The playground was removed.
    """
    try:
        file = layout.record.open("rb")
    except FileNotFoundError as error:
        raise _unknown(layout.name, layout.record) from error
    with file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def name_option(name: str) -> str:
    """Returns " --name NAME" for a command that a message suggests, or "" if that playground is the default anyway."""
    return "" if name == selected_name() else f" --name {name}"


def load(name: str) -> PlaygroundRecord:
    """Loads a playground's record.

    Raises:
        NotFound: There is no playground with that name.
    """
    path = Layout(name, DEFAULT_SUBNET, 1).record
    if not path.exists():
        raise _unknown(name, path)
    return _parse(name, path)


def _unknown(name: str, path: Path) -> NotFound:
    return NotFound(
        f"cannot find playground {name}",
        f"there is no {path}",
        f"start it with: orch playground up{name_option(name)}",
    )


def load_or_guess(name: str) -> PlaygroundRecord:
    """Loads a playground's record so that `down` can remove the playground.

    If the record is missing or corrupt, it is inferred from the directories and namespaces that are left on the host.
    """
    path = Layout(name, DEFAULT_SUBNET, 1).record
    try:
        return _parse(name, path)
    except OSError, FailedPrecondition:
        # Assume that there was an etcd: removing members that never existed does no harm.
        layout = Layout(name, DEFAULT_SUBNET, _guess_node_count(name), has_etcd=True)
        return PlaygroundRecord(layout, managers=1, show_metrics=False, share_images=False)


def _guess_node_count(name: str) -> int:
    layout = Layout(name, DEFAULT_SUBNET, 1)
    numbers = [1]
    namespace_prefix = layout.nodes[0].namespace.removesuffix("1")
    for root, prefix in ((layout.run_root, "node-"), (layout.state_root, "node-"), (NAMESPACES, namespace_prefix)):
        if root.is_dir():
            names = [entry.removeprefix(prefix) for entry in os.listdir(root) if entry.startswith(prefix)]
            numbers += [int(text) for text in names if text.isdecimal()]
    return max(numbers)


def _parse(name: str, path: Path) -> PlaygroundRecord:
    with path.open(encoding="utf-8") as file:
        text = file.read(_MAX_BYTES)
    try:
        content = json.loads(text)
        return PlaygroundRecord(
            Layout(name, IPv4Network(content["subnet"]), int(content["node_count"]), bool(content["has_etcd"])),
            managers=int(content["managers"]),
            show_metrics=bool(content["show_metrics"]),
            share_images=bool(content["share_images"]),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise FailedPrecondition(
            f"cannot read the record of playground {name}",
            f"{path} is damaged ({error})",
            f"remove what is left with: orch playground down{name_option(name)}",
        ) from error
