"""Records the fixtures of this version from a real cluster.

Run it as root, once for each release:

    tests/isolated.sh env PYTHONPATH=tests .venv/bin/python -m compatibility.record

It replaces tests/compatibility/VERSION, unless SHA256SUMS lists that directory. When the version is released, add its
files to SHA256SUMS with the command that this script prints. They never change after that.
"""

import asyncio
import io
import json
import lzma
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import orch
from compatibility import descriptors
from compatibility.fixtures import DIRECTORY, PASSWORD, SUBNET, VARIABLES, by_kind, read_history, wiki_status
from orch_agent.volumes.btrfs.pool import LOOPBACK_IMAGE, POOL
from orch_manager.store.schema import KINDS
from orch_manager.store.snapshot import read_snapshot
from orch_model.resource_pressure import POOL_HEADROOM_VARIABLE
from orch_playground.layout import NodeLayout
from orch_playground.power import processes_of_part
from orch_proto.control_pb2 import SetLoginRequest
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.version import VERSION
from orch_rpc.backups import read_backup
from orch_support.clock import now_unix_ms
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.cluster.standbys import standby_of

_BUSYBOX = ("--volume", "/bin/busybox:/busybox:ro", "--entrypoint", "/busybox")
_LIMIT_S = 300
_POOL_COPY = ".pool-copy"
#: What the next version finds in the run directory when it adopts the running containers.
_RUN_FILES = ("tasks-policy.pb", "tasks/*/*.pb", "tasks/*/told", "runtime/containers/*/*.json")


def populate(cluster: Playground, out: Path) -> str:
    """Creates every kind of object, some before a snapshot and some after it. Returns the unlock key."""
    run = cluster.orch
    # The certificates then last as long as their root, which is 20 years.
    run("cluster", "update", "--name", "recorded", "--cert-expiry", "7300d")
    run("cluster", "ca", "--rotate")
    context = cluster.folder / "image"
    context.mkdir()
    (context / "index.html").write_text("from the image\n")
    (context / "Dockerfile").write_text("FROM scratch\nCOPY index.html /site/\nLABEL purpose=fixture\n")
    run("image", "build", "--tag", "notes:1", str(context))
    run("image", "build", "--tag", "base:1", "--label", "purpose=base", str(context))
    run("team", "create", "shop", "--tasks=20", "--domain=shop.localhost", "--allow=bind-ro:/bin/busybox", "--force")
    run("team", "update", "shop", "--ports=8080", "--constraint=node.labels.zone!=private")
    run("backup", "target", "set", str(cluster.folder / "target"))
    deploy = ("deploy", "--stack", "shop", str(shutil.copy(DIRECTORY / "stack.yml", out)))
    run(*deploy, env={"RELEASE": "1"})
    run("user", "create", "--team", "shop", "-o", str(out / "ci.orch-context"), "ci")
    run("notify", "create", "http://127.0.0.1:9/hook")
    add_settings(cluster)
    asyncio.run(store_login(cluster.node))
    run("cluster", "update", "--autolock")
    key = run("cluster", "unlock-key", "--rotate", "--quiet").stdout.strip()
    wait_for(lambda: "encryption_keys.rotated" in cluster.node.log_file.read_text(), "the snapshot of a key rotation")

    change_managers(cluster)
    run(*deploy, "--atomic")
    run("exec", "shop_db", "/busybox", "sh", "-c", "cd /data; echo first order >orders; /busybox ln -s orders latest")
    run("job", "run", "shop_report")
    run("node", "update", "--label-add", "zone=a", "node-2")
    run("config", "create", "removed", "-", stdin="gone")
    run("config", "rm", "removed")
    note = ("--name", "note", "--node", "node-2", "--volume", "/scratch", *_BUSYBOX)
    run("run", "--rm", *_BUSYBOX, "notes:1", "true")
    run("run", *note, "notes:1", "sh", "-c", "echo kept >/note")
    add_removed_stack(cluster)
    add_office(cluster, out)
    add_blog(cluster, out)
    run("backup", "run", limit_s=_LIMIT_S)
    run("volume", "export", "shop_data", "-o", str(out / "volume.tar"))
    cluster.playground("kill", "node-2", "--signal", "TERM", "--part", "orchd")  # saves the history of usage
    wait_for(lambda: not processes_of_part(cluster.nodes[1], "orchd"), "orchd to stop")
    cluster.recover()
    return key


def add_settings(cluster: Playground) -> None:
    """Sets what no stack of the cluster uses."""
    run = cluster.orch
    run("notify", "create", "--name=urgent", "--stack=shop", "--severity=critical", "http://127.0.0.1:9/urgent")
    run("dns-zone", "create", "example.com", "--provider=cname", "--resolver=127.0.0.1")
    run("cluster", "update", "--acme-eab-id=recorded", "--acme-eab-key-file=-", stdin="A" * 43)
    run("team", "create", "former")
    run("team", "rm", "former")


def add_removed_stack(cluster: Playground) -> None:
    """Leaves the log of a service, and the backup of a volume, that no longer exist."""
    service = {
        "image": "notes:1",
        "entrypoint": ["/busybox", "sh", "-c", "echo last words; exec /busybox sleep inf"],
        "stop_signal": "KILL",
        "volumes": ["/bin/busybox:/busybox:ro", "data:/data"],
    }
    stack = {"services": {"app": service}, "volumes": {"data": {"x-orch": {"backup": "@yearly"}}}}
    cluster.orch("deploy", "--grant", "--stack", "gone", cluster.file(json.dumps(stack)))
    cluster.orch("backup", "run", "gone_data", limit_s=_LIMIT_S)
    cluster.orch("stack", "rm", "--volumes", "--yes", "gone")


def add_office(cluster: Playground, out: Path) -> None:
    """Leaves access rules, counted requests, a standby, a diverged copy, a stopped service and a canary that waits."""
    run = partial(cluster.orch, limit_s=_LIMIT_S)
    deploy = ("deploy", "--grant", "--stack", "office", str(shutil.copy(DIRECTORY / "office.yml", out)))
    run(*deploy, env={"RELEASE": "1"})
    assert wiki_status(cluster, VARIABLES["STAFF"]) == "200"
    run("exec", "office_ledger", "/busybox", "sh", "-c", "echo first entry >/data/entries")
    run("backup", "run", "office_ledger")
    run("volume", "restore", "office_ledger")
    standby = wait_for(lambda: standby_of(cluster, "office_ledger")[0], "a standby", _LIMIT_S)
    run("volume", "move", "office_ledger", standby)  # both nodes then have the entry
    run("stack", "stop", "office", "archive")
    run(*deploy, "--detach")
    wait_for(lambda: "RELEASE=2" in str(cluster.running("office_wiki")), "the canary", _LIMIT_S)


def add_blog(cluster: Playground, out: Path) -> None:
    """Leaves shipped files, a stored variable, an anonymous volume with data, web rules and a manual change."""
    run = partial(cluster.orch, limit_s=_LIMIT_S)
    context = cluster.folder / "blog-image"
    context.mkdir()
    (context / "Dockerfile").write_text("FROM base:1\nVOLUME /drafts\n")
    run("image", "build", "--tag", "blog:1", str(context))
    (out / "pages").mkdir()
    (out / "pages/index.html").write_text("first post\n")
    run("deploy", "--grant", "--stack", "blog", str(shutil.copy(DIRECTORY / "blog.yml", out)))
    run("exec", "blog_web", "/busybox", "sh", "-c", "echo second post >/drafts/next")
    run("env", "set", "blog", "TITLE=News")
    run("service", "update", "--label-add", "changed=manually", "blog_web")


async def store_login(node: NodeLayout) -> None:
    """`orch login` would need a registry."""
    login = RegistryLogin(registry="127.0.0.1:9", username="ci", password=PASSWORD)
    async with orch.connect_control(f"unix://{node.manager_socket}") as control:
        await control.SetLogin(SetLoginRequest(login=login))


def change_managers(cluster: Playground) -> None:
    """Puts changes of the membership into the log."""

    def learners() -> list[bool]:
        return [member.learner for member in cluster.info().members]

    cluster.orch("node", "promote", "node-2")
    wait_for(lambda: learners() == [False, False], "a second voter", 60)
    cluster.orch("node", "demote", "node-2")
    wait_for(lambda: learners() == [False], "its removal", 60)
    wait_for(lambda: not (cluster.nodes[1].state_dir / "manager").exists(), "the former manager to stop")


def back_up(cluster: Playground, file: Path) -> dict[str, dict[str, Any]]:
    """Writes a backup and returns its objects."""
    cluster.orch("backup", "save", str(file))
    _, objects = read_snapshot(io.BytesIO(read_backup(io.BytesIO(file.read_bytes())).data))
    assert {type(item) for item in objects} == set(KINDS), "add the missing kind of object to this script"
    return by_kind(objects)


def capture(cluster: Playground, backup: Path, copy: Callable[[], None]) -> dict[str, dict[str, Any]]:
    """Calls `copy` while the nodes are frozen, and returns the objects that they had then."""

    def attempt() -> dict[str, dict[str, Any]] | None:
        before = back_up(cluster, backup)
        for node in cluster.nodes:
            cluster.freeze(node.number)
        copy()
        for node in cluster.nodes:
            cluster.thaw(node.number)
        return before if back_up(cluster, backup) == before else None

    return wait_for(attempt, "the cluster to come to rest", _LIMIT_S)


def copy_pool(node: NodeLayout) -> None:
    """Puts a sparse copy beside a node's loopback image. `pack` takes that, so that no test unpacks the free space."""
    volumes = node.state_dir / "volumes"
    assert (volumes / POOL).is_mount(), "the pool must be a file: record on a host without btrfs"
    subprocess.run(["fsfreeze", "--freeze", volumes / POOL], check=True)
    try:
        subprocess.run(["cp", "--sparse=always", volumes / LOOPBACK_IMAGE, volumes / _POOL_COPY], check=True)
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", volumes / POOL], check=True)


def pack(archive: Path, node: NodeLayout, state: str, *run_files: str) -> None:
    """Archives a part of a node's state directory as `state`, and the matching files of its run directory as `run`."""
    names = [node.state_dir / state, *(path for pattern in run_files for path in sorted(node.run_dir.glob(pattern)))]
    options = [
        "--exclude=orchd.log",
        f"--exclude={POOL}/*",
        f"--exclude={LOOPBACK_IMAGE}",
        f"--transform=s,{_POOL_COPY}$,{LOOPBACK_IMAGE},S",
        "--sparse",
        f"--transform=s,^{node.state_dir},state,S",
        f"--transform=s,^{node.run_dir},run,S",
    ]
    subprocess.run(["tar", "--absolute-names", "--numeric-owner", *options, "-cJf", archive, *names], check=True)


async def history(node: NodeLayout) -> dict[str, Any]:
    """Returns the events and audit records that a manager serves."""
    async with orch.connect(f"unix://{node.manager_socket}") as client:
        return await read_history(client)


def record(cluster: Playground, out: Path) -> None:
    manager, worker = cluster.nodes
    expected: dict[str, Any] = {"unlock_key": populate(cluster, out)}
    expected["recovery_key"] = cluster.orch("backup", "key").stdout.strip()

    def copy_nodes() -> None:
        for node in cluster.nodes:
            copy_pool(node)
            pack(out / f"{node.hostname}.tar.xz", node, "", *_RUN_FILES)
        subprocess.run(
            ["tar", "-C", cluster.folder, "--exclude=locks/*", "-cJf", out / "target.tar.xz", "target"], check=True
        )

    expected["history"] = asyncio.run(history(manager))
    expected["objects"] = capture(cluster, out / "cluster.backup", copy_nodes)

    def copy_etcd() -> None:
        pack(out / "etcd-manager.tar.xz", manager, "manager")
        items = json.loads(cluster.etcdctl("get", "--prefix", "/orch/", "--write-out=json").stdout)["kvs"]
        # The leased keys disappear when the managers stop.
        keys = {item["key"]: item["value"] for item in items if not item.get("lease")}
        (out / "etcd-keys.json.xz").write_bytes(lzma.compress(json.dumps(keys).encode()))

    cluster.orch("cluster", "migrate", *cluster.datastore_options)
    change_managers(cluster)
    cluster.orch("node", "update", "--label-add", "zone=b", worker.hostname)
    expected["etcd_objects"] = capture(cluster, cluster.folder / "etcd.backup", copy_etcd)
    expected["unix_ms"] = now_unix_ms()
    (out / "expected.json.xz").write_bytes(lzma.compress(json.dumps(expected, indent=1).encode()))
    (out / "protocol.binpb").write_bytes(descriptors.current().SerializeToString())


def main() -> None:
    if f"  {VERSION}/" in (DIRECTORY / "SHA256SUMS").read_text():
        sys.exit(f"cannot record {VERSION}: SHA256SUMS lists its fixtures, which must not change; set the new version")
    os.environ.update(VARIABLES, ORCH_MONITOR="")
    os.environ[POOL_HEADROOM_VARIABLE] = str(192 << 20)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Playground("recorded", SUBNET, Path(folder), workers=1, datastore="embedded", with_etcd=True)
        (out := cluster.folder / VERSION).mkdir()
        with running_playground(cluster, "--own-images", "--no-disks"):
            record(cluster, out)
        shutil.rmtree(DIRECTORY / VERSION, ignore_errors=True)
        shutil.copytree(out, DIRECTORY / VERSION, copy_function=shutil.copyfile)
    print(f"To keep these fixtures, run this in {DIRECTORY}:")
    print(f"  find {VERSION} -type f ! -name 'migrated*' | sort | xargs sha256sum >>SHA256SUMS")


if __name__ == "__main__":
    main()
