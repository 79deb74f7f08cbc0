"""A container cannot change or fill a file of the host.

The tests compare inodes and read mount flags instead of attacking, so that a failure does not damage the machine.
"""

import os
from pathlib import Path

import pytest

from orch_images.layers.size_limit import LayerLimit
from orch_runtime.config import Mount
from orch_runtime.config.defaults import DEFAULT_MASKED_PATHS
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, wait_for


def _writable_host_devices(pid: int) -> list[Path]:
    """Returns the devices, masks and standard streams of a process through which chmod reaches the host's /dev."""
    root = Path(f"/proc/{pid}/root")
    paths = [*(root / "dev").iterdir(), *(root / path[1:] for path in DEFAULT_MASKED_PATHS)]
    paths = [path for path in paths if not path.is_symlink() and path.exists()]
    paths += [Path(f"/proc/{pid}/fd/{number}") for number in range(3)]
    host = Path(os.devnull).stat().st_dev
    return [path for path in paths if path.stat().st_dev == host and not os.statvfs(path).f_flag & os.ST_RDONLY]


def test_devices_masks_and_streams_are_private(node: RuntimeNode, client: RuntimeClient) -> None:
    """No device of the host is reachable, even if the caller passes its own /dev/null, as a build does."""
    plan = node.plan(["sleep", "60"])
    with Path(os.devnull).open("r+b") as null:
        client.run(plan, descriptors=(null.fileno(), null.fileno(), null.fileno()))
    try:
        assert _writable_host_devices(client.state(plan["id"]).pid) == []
    finally:
        client.delete(plan["id"], force=True)


def test_global_proc_entries_are_read_only(node: RuntimeNode, client: RuntimeClient) -> None:
    """Entries such as /proc/meminfo, whose mode all mounts share, cannot be changed; a process's own files can."""
    plan = node.plan(["sleep", "60"])
    proc = Path(f"/proc/{client.run(plan).pid}/root/proc")
    try:
        entries = [path for path in proc.iterdir() if not path.is_symlink() and not path.is_char_device()]
        assert [path.name for path in entries if not os.statvfs(path).f_flag & os.ST_RDONLY] == ["1"]
    finally:
        client.delete(plan["id"], force=True)


@pytest.mark.parametrize("attack", ["rm /dev/null", "ln -sf /proc/self/fd/0 /dev/null"])
def test_exec_never_inherits_the_supervisors_stdin(node: RuntimeNode, client: RuntimeClient, attack: str) -> None:
    """A container that replaces its /dev/null gets an empty pipe as the input of commands and health checks."""
    plan = node.plan(["sleep", "60"])
    client.run(plan)
    try:
        client.exec(plan["id"], ["busybox", *attack.split()])
        assert client.exec(plan["id"], ["sh", "-c", "cat; readlink /proc/self/fd/0"]).output.startswith("pipe:")
    finally:
        client.delete(plan["id"], force=True)


def test_a_copied_file_is_private_and_limited(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """A container can edit its copy of a file, but can neither fill it nor change the source."""
    source = tmp_path / "hosts"
    source.write_text("one\n")
    before = source.stat().st_mode
    mount = Mount("/etc/hosts", "bind", str(source), copy=True)
    script = "cd /etc; echo two >> hosts; cat hosts; busybox chmod 0 hosts; dd if=/dev/zero of=hosts bs=1M count=4"
    plan = node.plan(["sh", "-c", script], change=lambda config: config.mounts.append(mount))
    _, output = node.run_to_completion(client, plan)
    assert "one\ntwo\n" in output
    assert "No space left" in output
    assert (source.read_text(), source.stat().st_mode) == ("one\n", before)


@pytest.mark.parametrize(("path", "counts"), [("/file", True), ("/dev/file", False), ("/volume/file", False)])
def test_deleted_open_files_count(
    node: RuntimeNode, client: RuntimeClient, tmp_path: Path, path: str, *, counts: bool
) -> None:
    """A deleted file that is still open counts against the disk limit if it is in the writable layer."""
    script = f"exec 3>{path}; busybox rm {path}; head -c 2000000 /dev/urandom >&3; echo written; sleep 60"
    mount = Mount("/volume", "bind", str(tmp_path), ("bind",))
    plan = node.plan(["sh", "-c", script], change=lambda config: config.mounts.append(mount))
    client.run(plan)
    try:
        wait_for(lambda: "written" in node.output(plan["id"]), "the file")
        limit = LayerLimit(plan["rootfs"]["upper"], client.state(plan["id"]).pid, 1 << 20)
        assert bool(limit.violation()) == counts
    finally:
        client.delete(plan["id"], force=True)
