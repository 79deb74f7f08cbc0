"""`orch node add` with a host that lies. A script stands in for ssh and for that host."""

import json
import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_proto.version import VERSION
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground

pytestmark = pytest.mark.long

#: Answers the checks with $FREE and $BEFORE, and with $AFTER once it has been told to join. $MEANWHILE runs in between.
HOST = """
import base64, os, subprocess, sys, time
daemon, script = os.environ["BEFORE"], ""
for line in sys.stdin:
    script += line
    if line.startswith("echo orch-"):
        mark = line.split()[1]
        print(mark, "shell", flush=True)
    elif line.startswith("root="):
        print(mark, "root", flush=True)
    elif '"$output" $?' in line and "node firewall" in script:
        print("{}", f"{mark} 0", sep="\\n", flush=True)
        script = ""
    elif '"$output" $?' in line:
        if "cluster join" in script:
            daemon = os.environ["AFTER"]
            subprocess.run(os.environ["MEANWHILE"], shell=True, check=True, input=b"", capture_output=True)
        print("distribution=debian", "release=12", "like=", "lacks=", "installed=", "hostname=liar", sep="\\n")
        print("architecture=amd64")
        print(f"time={time.time():.0f}", f"free={os.environ['FREE']}", f"daemon={daemon}", sep="\\n")
        print("/proc/self/cgroup=" + base64.b64encode(b"1:memory:/").decode())
        print("manager=0" * ("echo manager=" in script), f"{mark} 0", sep="\\n", flush=True)
        script = ""
"""


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Playground]:
    playground = Playground(f"liar-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    with running_playground(playground):
        yield playground


def test_a_host_cannot_pose_as_another_node(pair: Playground, tmp_path: Path) -> None:
    """It would become that node's destination, and get the unlock key after a promotion."""
    (tmp_path / "ssh").write_text(f'#!/usr/bin/env -S "{sys.executable}"{HOST}')
    (tmp_path / "ssh").chmod(0o755)

    def add(
        *hosts: str, before: object, after: object = None, free: str = "", meanwhile: str = "", ok: bool = False
    ) -> str:
        claims = {"BEFORE": json.dumps(before), "AFTER": json.dumps(after), "FREE": free, "MEANWHILE": meanwhile}
        env = claims | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        return pair.orch("node", "add", *hosts, env=env, ok=ok).stderr

    assert "was a node before" in add("liar", before={"version": VERSION}, after={"node_id": "node-2"})
    assert "orch.ssh" not in pair.orch("node", "inspect", "node-2").stdout
    assert "/opt has only" in add("liar", before={}, free="-" + "9" * 400)
    member = json.loads(pair.orch("node", "info", "--format=json", node=2).stdout)
    assert "has the host name node-2 too" in add("honest", "liar", before=member)
    assert "--label-add orch.ssh=liar node-2" in add("liar", before=member, ok=True)
    assert "orch.ssh" not in pair.orch("node", "inspect", "node-2").stdout
    add("admin@node-2", before=member, ok=True)
    assert "admin@node-2" in pair.orch("node", "inspect", "node-2").stdout
    pair.orch("node", "update", "--label-rm", "orch.ssh", "node-2")

    pair.orch("cluster", "leave", node=2)
    wait_for(lambda: "Down" in pair.orch("node", "ls").stdout, "the node to be down", 60)
    pair.orch("node", "rm", "--rejoin", "node-2")
    assert "was a node before" in add("liar", before={"version": VERSION}, after={"node_id": "node-2"})
    assert "orch.ssh" not in pair.orch("node", "inspect", "node-2").stdout

    # The real host is joined manually while the liar pretends to join.
    token = pair.orch("cluster", "token", "--quiet", "worker").stdout.strip()
    orch = f"{shlex.quote(str(ORCH))} -H unix://{pair.node_layout(2).manager_socket}"
    join = f"{orch} cluster join --token {token} {pair.node.address}:2377"
    warning = add("liar", before={"version": VERSION}, after={"node_id": "node-2"}, meanwhile=join, ok=True)
    assert "liar says that it is node-2" in warning
    inspected = pair.orch("node", "inspect", "node-2").stdout
    assert "orch.ssh" not in inspected
    assert member["node_id"] not in inspected, "an honest host returns with a new ID"
