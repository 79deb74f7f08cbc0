"""Volumes with driver options, image mounts and drains, through the command line."""

import pytest

from support.cluster.playground_driver import Playground, wait_for

STACK = """\
x-task: &task {image: "test:1", command: [sleep, "3600"], init: true}
services:
  writer:
    <<: *task
    volumes: ["memory:/shared", "disk:/data"]
  reader:
    <<: *task
    volumes: ["memory:/shared:ro", {type: image, source: "test:1", target: /tools, image: {subpath: bin}}]
volumes:
  disk:
  memory: {driver_opts: {type: tmpfs, device: tmpfs, o: size=1m}}
"""


@pytest.mark.long
def test_mounted_volumes_and_images(clean: Playground) -> None:
    """Tasks share a tmpfs volume and read an image. Only the volume on disk blocks a drain, until it is removed."""
    clean.deploy("mnt", STACK, "--detach")
    clean.wait_running("mnt_writer", 1)
    clean.wait_running("mnt_reader", 1)
    clean.orch("exec", "mnt_writer", "touch", "/shared/file")
    script = "test -e /shared/file && grep '/shared tmpfs ro' /proc/mounts && ls /tools/busybox && ! touch /tools/x"
    clean.orch("exec", "mnt_reader", "sh", "-c", script)
    with clean.team("procfs"):
        refusal = clean.deploy("procfs", STACK.replace("type: tmpfs", "type: proc"), ok=False).stderr
    assert "privileged (to mount volume procfs_memory of type proc)" in refusal
    assert "data of mnt_writer (volume mnt_disk)" in clean.orch("node", "drain", "self", ok=False).stderr
    clean.orch("stack", "rm", "mnt")
    wait_for(lambda: not list((clean.node.run_dir / "mounts").iterdir()), "everything is unmounted")
    assert "mnt_disk" in clean.orch("node", "inspect", "self").stdout
    clean.orch("volume", "rm", "mnt_disk", "mnt_memory")
    assert "mnt_disk" not in clean.orch("node", "inspect", "self").stdout
