"""A cluster that is too old for a rolling upgrade keeps its data through the offline upgrade of the guide.

tests/e2e/guest/test_packages.py runs the real uninstaller and package on one host.
"""

import os
import signal
from pathlib import Path

import pytest

from orch_manager.upgrade.versions import SCHEMA_VERSION
from orch_proto.version import VERSION
from support.cluster.old_release import OLDER_COMMITS, OldHosts
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image

STACK = """
services:
  db:
    image: test:1
    command: [sh, -c, "trap 'echo stopped >>/data/rows; exit' TERM; httpd -f -h /data & wait"]
    ports: ["8080:80"]
    volumes: ["data:/data"]
    secrets: [token]
    deploy: {placement: {constraints: [node.role == worker]}}
volumes:
  data:
secrets:
  token: {external: true}
"""


def uninstall(playground: Playground, node: int) -> None:
    """Does what the uninstaller does: lets orchd stop its containers, and then removes all but the state directory."""
    daemon = playground.process("orchd", node)
    os.kill(daemon.pid, signal.SIGPWR)
    wait_for(lambda: not daemon.is_alive(), "orchd to stop", 120)
    playground.power_off(node)


def history(playground: Playground) -> set[str]:
    """Returns a line for each event and each audit record."""
    command = ("events", "--no-follow", "--since", "1h", "--format")
    events = playground.orch(*command, "{{.TimeNano}} {{.Type}} {{.Action}} {{.Actor.ID}}").stdout
    audit = playground.orch(*command, "{{.timestamp_unix_ms}} {{.caller}} {{.action}} {{.outcome}}", "--audit").stdout
    assert " service created " in events
    assert "create secret token" in audit
    return set((events + audit).splitlines())


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("version", OLDER_COMMITS)
def test_an_old_cluster_is_upgraded_offline(tmp_path: Path, busybox: str, version: str) -> None:
    """The stack returns with its volume, secret and image, and no event or audit record is lost."""
    playground = Playground(f"offline-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    hosts = OldHosts(playground, OLDER_COMMITS[version])
    try:
        with hosts.old_command():
            playground.up("--no-disks")
            build_test_image(playground, Path(busybox))
            playground.orch("secret", "create", "token", "-", stdin="sesame")
            playground.deploy("shop", STACK)
            playground.orch("exec", "shop_db", "sh", "-c", "echo kept >/data/rows")
            before = history(playground)
        refusal = hosts.upgrade()
        assert "offline upgrade" in refusal.stderr, refusal

        with hosts.old_command():
            for node in playground.nodes:
                uninstall(playground, node.number)
                hosts.replace(node.hostname)
            playground.start()

        assert playground.get(8080, "/rows", 120) == "kept\nstopped\n"
        assert playground.orch("exec", "shop_db", "cat", "/run/secrets/token").stdout == "sesame"
        assert playground.info().cluster.schema_version == SCHEMA_VERSION
        assert f"All nodes run orch {VERSION}." in hosts.upgrade().stdout
        assert not before - history(playground)
        playground.deploy("shop", STACK)
    finally:
        with hosts.old_command():
            playground.down()
