"""The commands that create, change, lock, restore and end a cluster on etcd, and the errors that they give."""

import asyncio
import base64
import io
import json
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import aclosing, suppress
from pathlib import Path

import pytest

import orch
from orch_consensus.keys import Keyring
from orch_manager.restore import restore
from orch_manager.state.autolock import parse_key
from orch_manager.store.snapshot import read_snapshot
from orch_playground import etcd
from orch_proto.control_pb2 import WATCH_ACTION_SNAPSHOT_END
from orch_proto.objects_pb2 import Cluster
from orch_rpc.backups import read_backup
from support.cluster.playground_driver import Playground, task_processes, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import DockerCli
from support.etcd_server import Authority

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
_MEMBERS = ("etcd1", "etcd2", "etcd3")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    folder = tmp_path_factory.mktemp("hosts")
    playground = Playground(
        f"life-{os.getpid()}", unique_subnet(6), folder, workers=1, with_etcd=True, etcd_quota_bytes=16 << 20
    )
    with running_playground(playground):
        yield playground


@pytest.fixture
def bare(hosts: Playground) -> Playground:
    """Two hosts that are in no cluster, and an empty etcd."""
    for node in (2, 1):
        hosts.orch("cluster", "leave", "--force", node=node, ok=False, limit_s=120)
    start_etcd(hosts)
    hosts.etcdctl("del", "--prefix", "/")
    return hosts


@pytest.fixture
def public_path() -> Iterator[Path]:
    """A directory that the manager's account can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def start_etcd(playground: Playground) -> None:
    playground.start(*_MEMBERS)
    playground.etcd_leader()


def init(playground: Playground, *options: str, node: int = 1) -> None:
    playground.orch("cluster", "init", *playground.datastore_options, *options, node=node)


def refusal(playground: Playground, *args: str, node: int = 1) -> str:
    result = playground.orch(*args, node=node, ok=False)
    assert result.status, result
    return result.stderr


def join_command(playground: Playground, role: str) -> list[str]:
    (command,) = re.findall(r"orch (cluster join .*)", playground.orch("cluster", "token", role).stdout)
    return str(command).split()


def keys(playground: Playground) -> list[str]:
    return playground.etcdctl("get", "--prefix", "--keys-only", "/orch/").stdout.split()


def wait_for_voters(playground: Playground, count: int) -> None:
    wait_for(lambda: [item.learner for item in playground.info().members] == [False] * count, f"{count} voters", 60)


def wait_for_configs(playground: Playground, *names: str, node: int = 1) -> None:
    command = ("config", "ls", "--format", "{{.Name}}")
    wait_for(lambda: playground.orch(*command, node=node, ok=False).stdout.split() == list(names), "the configs", 60)


def wait_for_problem(playground: Playground, text: str, node: int = 1) -> None:
    wait_for(lambda: text in playground.orch("node", "info", node=node).stdout, f"node info to say {text}", 60)


def test_a_failed_init_names_the_cause_and_leaves_the_node_clean(bare: Playground, public_path: Path) -> None:
    """Each wrong option is explained, and the corrected command works, also with relative paths."""
    stranger = Authority(public_path)
    cert_file, key_file = map(str, stranger.issue("stranger"))
    for path in public_path.iterdir():
        path.chmod(0o644)
    closed = f"https://{bare.node_layout('etcd1').address}:1"
    for options, cause in (
        (("--datastore", "ftp://etcd"), "ftp://etcd"),
        (("--datastore", closed), closed),
        (("--datastore-ca-file", str(stranger.ca_file)), "CA"),
        (("--datastore-ca-file", "missing.pem"), str(Path("missing.pem").absolute())),
        (("--datastore-cert-file", "", "--datastore-key-file", ""), "client certificate"),
        (("--datastore-cert-file", cert_file, "--datastore-key-file", key_file), "client certificate"),
        (("--datastore-key-file", key_file), key_file),
        (("--datastore", "embedded"), "applies only to etcd"),
    ):
        assert cause in refusal(bare, "cluster", "init", *bare.datastore_options, *options)
        assert "inactive" in bare.orch("node", "info").stdout
        assert not (bare.node.state_dir / "manager").exists()
    assert not keys(bare)
    init(bare, "--datastore-cert-file", os.path.relpath(etcd.datastore_spec(bare.layout).cert_file))
    assert keys(bare)


def test_a_prefix_holds_one_cluster(bare: Playground) -> None:
    """A second init is refused, and so is overwriting a living cluster. The last manager takes only its own keys."""
    init(bare)
    bare.orch("config", "create", "kept", "-", stdin="x")
    assert "--datastore-prefix" in refusal(bare, "cluster", "init", *bare.datastore_options, node=2)
    assert "running" in refusal(bare, "cluster", "init", *bare.datastore_options, "--datastore-overwrite", node=2)
    init(bare, "--datastore-prefix", "/other/", node=2)
    assert "last manager" in refusal(bare, "cluster", "leave", node=2)
    assert "deleted from etcd" in bare.orch("cluster", "leave", "--force", node=2).stderr
    assert not bare.etcdctl("get", "--prefix", "/other/").stdout
    wait_for_configs(bare, "kept")


def test_leaving_without_etcd_says_what_remains(bare: Playground) -> None:
    """The note names the way to get rid of the state, and that way works."""
    init(bare)
    bare.orch("config", "create", "old", "-", stdin="x")
    for member in _MEMBERS:
        bare.power_off(member)
    assert "--datastore-overwrite" in bare.orch("cluster", "leave", "--force").stderr
    start_etcd(bare)
    assert "--datastore-overwrite" in refusal(bare, "cluster", "init", *bare.datastore_options)
    command = ("cluster", "init", *bare.datastore_options, "--datastore-overwrite")
    wait_for(lambda: not bare.orch(*command, ok=False).status, "the old manager's lease to end")
    assert "old" not in bare.orch("config", "ls").stdout


def test_managers_come_and_go(bare: Playground, public_path: Path) -> None:
    """A manager without its certificate says so and continues automatically.

    Those who leave take no state with them.
    """
    spec = etcd.datastore_spec(bare.layout)
    cert_file = Path(shutil.copyfile(spec.cert_file, public_path / "client.pem"))
    init(bare, "--datastore-cert-file", str(cert_file))
    bare.orch("config", "create", "kept", "-", stdin="x")
    assert "managers need no quorum" in refusal(bare, "cluster", "recover", "--yes")
    assert "managers need no quorum" in DockerCli(bare)("swarm", "init", "--force-new-cluster", ok=False).stderr
    cert_file.unlink()  # The first manager has read it.
    assert str(cert_file) in refusal(bare, *join_command(bare, "manager"), node=2)
    wait_for_problem(bare, str(cert_file), node=2)
    assert str(cert_file) in refusal(bare, "--stale", "config", "ls", node=2)
    assert str(cert_file) in refusal(bare, "cluster", "leave", node=2)
    shutil.copyfile(spec.cert_file, cert_file)
    wait_for_voters(bare, 2)

    assert "client certificate" in bare.orch("node", "demote", "node-1").stderr
    wait_for(lambda: not (bare.node.state_dir / "manager").exists(), "the demoted manager to forget its key", 60)
    assert str(cert_file) in bare.orch("node", "promote", "node-1", node=2).stderr
    wait_for_voters(bare, 2)
    bare.orch("cluster", "leave", node=2)
    wait_for_voters(bare, 1)
    bare.orch("node", "rm", "--force", "node-2")

    own = ("--datastore-cert-file", spec.cert_file, "--datastore-key-file", spec.key_file)
    assert "no file" in refusal(bare, *join_command(bare, "worker"), *own, "--datastore-key-file", "typo", node=2)
    bare.orch(*join_command(bare, "worker"), *own, node=2)
    cert_file.unlink()
    bare.orch("node", "promote", "node-2")
    wait_for_configs(bare, "kept", node=2)


def test_no_manager_stays_dead(bare: Playground) -> None:
    """A manager that starts without etcd or with a wrong encryption key says so, and works once the cause is gone."""
    init(bare)
    bare.orch("config", "create", "kept", "-", stdin="x")
    for member in _MEMBERS:
        bare.power_off(member)
    bare.kill("manager")
    wait_for_problem(bare, str(bare.node_layout("etcd1").address))
    start_etcd(bare)
    wait_for_configs(bare, "kept")

    key_file = bare.node.state_dir / "manager" / "data.key"
    right = key_file.read_text()
    for wrong in (Keyring.generate().format(), "damaged"):
        key_file.write_text(wrong)
        bare.kill("manager")
        wait_for(lambda: "data.key" in refusal(bare, "--stale", "config", "ls"), "the cause")
        wait_for_problem(bare, "data.key")
        status = bare.orch("cluster", "info", ok=False)
        assert "data.key" in status.stdout + status.stderr
        key_file.write_text(right)
        wait_for_configs(bare, "kept")


def test_a_full_etcd_loses_nothing(bare: Playground) -> None:
    """Writes and init name the cause and the commands that help. A manager restarts meanwhile, and carries on."""
    init(bare)
    bare.orch("config", "create", "kept", "-", stdin="x")
    assert any(bare.etcdctl("put", f"/filler/{n}", stdin="x" * 1_000_000, ok=False).status for n in range(100))
    try:
        result = bare.orch("config", "create", "refused", "-", stdin="x", ok=False)
        assert "alarm disarm" in result.stderr
        second = (*bare.datastore_options, "--datastore-prefix", "/other/")
        assert "alarm disarm" in refusal(bare, "cluster", "init", *second, node=2)
        bare.kill("manager")
        wait_for_problem(bare, "alarm disarm")
    finally:
        deleted = bare.etcdctl("del", "--prefix", "/filler/", "--write-out=json")
        bare.etcdctl("compact", "--physical", str(json.loads(deleted.stdout)["header"]["revision"]))
        bare.etcdctl("defrag")
        bare.etcdctl("alarm", "disarm")
    wait_for(lambda: not bare.orch("config", "create", "later", "-", stdin="x", ok=False).status, "a write", 60)
    wait_for_configs(bare, "kept", "later")
    bare.orch("cluster", "init", *second, node=2)


def test_a_backup_moves_between_the_datastores(bare: Playground, tmp_path: Path, busybox: str) -> None:
    """A backup from etcd is restored to the embedded datastore and back. The worker's task keeps running."""
    init(bare)
    bare.orch(*join_command(bare, "worker"), node=2)
    bare.folder = tmp_path
    build_test_image(bare, Path(busybox))
    bare.deploy("kept", "services: {web: {image: test:1, deploy: {placement: {constraints: [node.role == worker]}}}}")
    before, backup = task_processes(bare.running("kept_web")), str(tmp_path / "backup")
    for options in ((), bare.datastore_options, bare.datastore_options):
        bare.orch("backup", "save", backup)
        bare.orch("cluster", "leave", "--force")
        if options:
            assert "missing" in refusal(bare, "cluster", "restore", backup, *options, "--datastore-ca-file", "missing")
        bare.orch("cluster", "restore", backup, *options)
        assert bool(keys(bare)) == bool(options)
        wait_for(lambda: not bare.orch("exec", *before, "true", ok=False).status, "the worker to return", 60)
        assert task_processes(bare.running("kept_web")) == before


def test_the_keys_of_routes_stay_secret_and_move_with_the_state(bare: Playground, tmp_path: Path, busybox: str) -> None:
    """Only a backup shows them: no answer, event or log, and no file of either datastore. They survive every move."""
    bare.orch("cluster", "init")
    bare.folder, backup = tmp_path, tmp_path / "backup"
    build_test_image(bare, Path(busybox))
    web = "{image: test:1, command: [httpd, -f], x-orch: {routes: [{host: shop.example.com, port: 80}]}}"
    bare.deploy("shop", f"services: {{web: {web}}}")

    def stored_keys() -> set[bytes]:
        bare.orch("backup", "save", str(backup))
        return set(re.findall(rb"BEGIN PRIVATE KEY-----\n.+\n(.+)\n", backup.read_bytes())) - {
            restore(read_backup(io.BytesIO(backup.read_bytes())), 0).cluster.root_ca.key_pem.splitlines()[2]
        }

    async def watched() -> bytes:
        async with orch.connect(str(bare.node.manager_socket)) as client, aclosing(client.cluster.watch()) as events:
            data = b""
            while (event := await anext(events)).action != WATCH_ACTION_SNAPSHOT_END:
                data += event.SerializeToString()
            return data

    before, root = stored_keys(), bare.orch("route", "ca").stdout
    assert len(before) == 3, "the account's, the local CA's and the host's"
    commands = (
        "inspect shop_web",
        "route ls --format json",
        "info --format json",
        "events --audit --since 1h --no-follow",
    )
    for move in (("migrate", *bare.datastore_options), ("restore", str(backup)), ()):
        places = [bare.orch(*command.split()).stdout.encode() for command in commands]
        places += [bare.orch("events", "--all", "--since", "1h", "--no-follow", "--format", "json").stdout.encode()]
        places += [asyncio.run(watched()), bare.node.log_file.read_bytes()]
        for node in (bare.node, *bare.layout.etcd_members):
            for file in node.state_dir.rglob("*"):
                with suppress(OSError):
                    places.append(file.read_bytes() if file.is_file() and "images" not in file.parts else b"")
        assert not [key for key in before for data in places if key in data]
        assert (stored_keys(), bare.orch("route", "ca").stdout) == (before, root)
        if "restore" in move:
            bare.orch("cluster", "leave", "--force")
        if move:
            bare.orch("cluster", *move)


def test_a_killed_manager_needs_the_current_unlock_key(bare: Playground) -> None:
    """Both managers need the rotated key. A locked cluster can be left, which erases its state."""
    init(bare)
    old = max(bare.orch("cluster", "update", "--autolock").stdout.split(), key=len)
    bare.orch(*join_command(bare, "manager"), node=2)
    wait_for_voters(bare, 2)
    new = max(bare.orch("cluster", "unlock-key", "--rotate").stdout.split(), key=len)
    for node in (2, 1):
        bare.orch("node", "ls", node=node)
        bare.kill("manager", node)
        # The manager has not yet found out that it is locked.
        assert "does not unlock" in bare.orch("cluster", "unlock", stdin=old, node=node, ok=False).stderr
        wait_for_problem(bare, "orch cluster unlock", node)
        assert "orch cluster unlock" in bare.orch("cluster", "leave", node=node, ok=False).stderr
        bare.orch("cluster", "unlock", stdin=new, node=node)
        wait_for(lambda node=node: not bare.orch("node", "ls", node=node, ok=False).status, "a leader")  # type: ignore[misc]
    bare.orch("cluster", "leave", node=2)
    bare.orch("cluster", "leave", "--force")
    assert not keys(bare)


def test_a_locked_cluster_is_restored_without_its_key_on_the_disk(bare: Playground, tmp_path: Path) -> None:
    """The restored manager starts automatically once, and needs the backup's unlock key from then on."""
    init(bare)
    bare.orch("config", "create", "kept", "-", stdin="x")
    key = max(bare.orch("cluster", "update", "--autolock").stdout.split(), key=len)
    bare.orch("backup", "save", backup := str(tmp_path / "backup"))
    bare.orch("cluster", "leave", "--force")
    bare.orch("cluster", "restore", backup, *bare.datastore_options)
    wait_for_configs(bare, "kept")
    bare.kill("manager")
    wait_for_problem(bare, "orch cluster unlock")
    bare.orch("cluster", "unlock", stdin=key)
    wait_for_configs(bare, "kept")


def test_only_administrators_learn_the_endpoints(bare: Playground, tmp_path: Path) -> None:
    """Other users, over TLS, see no address of etcd and cannot migrate, whether etcd works or not."""
    init(bare)
    env = {"ORCH_CONFIG": str(tmp_path / "config")}
    bare.orch("team", "create", "shop")
    for name, *options in (("rita", "--role", "read"), ("dave", "--team", "shop")):
        bare.orch("user", "create", name, *options, "-o", str(tmp_path / name))
        bare.orch("context", "import", name, str(tmp_path / name), env=env)

    def check(name: str) -> None:
        for command in ("cluster info", "doctor etcd", "config ls", "cluster migrate --datastore embedded"):
            result = bare.orch("--host", name, *command.split(), env=env, ok=False)
            assert ":2379" not in result.stdout + result.stderr
        assert result.status

    check("dave")
    for member in _MEMBERS:
        bare.power_off(member)
    wait_for_problem(bare, ":2379")
    check("rita")


def test_etcd_holds_nothing_in_clear_text(bare: Playground, tmp_path: Path, busybox: str) -> None:
    """Neither etcd's values nor its files contain a secret, a key, a token or an environment value."""
    init(bare)
    encryption_key = (bare.node.state_dir / "manager" / "data.key").read_text().split()[-1]
    bare.folder = tmp_path
    build_test_image(bare, Path(busybox))
    secret, config, variable, marker = (os.urandom(16).hex() for _ in range(4))
    bare.orch("secret", "create", "password", "-", stdin=secret)
    bare.orch("config", "create", "settings", "-", stdin=config)
    service = f"{{image: test:1, environment: {{TOKEN: x{variable}}}}}"
    bare.deploy("hidden", f"services: {{web: {service}}}")
    unlock_key = max(bare.orch("cluster", "update", "--autolock").stdout.split(), key=len)
    backup = tmp_path / "backup"
    bare.orch("backup", "save", str(backup))
    with backup.open("rb") as stream:
        _, items = read_snapshot(io.BytesIO(read_backup(stream).data))
    (root,) = [item.root_ca for item in items if isinstance(item, Cluster)]
    texts = (secret, config, variable, root.join_tokens.worker, root.join_tokens.manager)
    stored = [*(text.encode() for text in texts), root.key_pem.splitlines()[2], parse_key(unlock_key)]
    assert all(value in backup.read_bytes() for value in stored), "the search finds what is in clear text"
    wanted = [*stored, unlock_key.encode(), encryption_key.encode(), bytes.fromhex(encryption_key), b"PRIVATE KEY"]
    wanted += [encode(value).rstrip(b"=") for value in wanted for encode in (base64.b64encode, base64.b16encode)]

    def scan() -> None:
        bare.etcdctl("put", "/marker", marker)
        places = [bare.etcdctl("get", "--prefix", "").stdout.encode("latin-1")]
        for member in bare.layout.etcd_members:
            bare.etcdctl("get", "/marker", member=member.hostname)
            files = (member.state_dir / "data" / "member").rglob("*")  # without etcd's own key for its peers
            places.append(b"".join(file.read_bytes() for file in files if file.is_file()))
        for data in places:
            assert marker.encode() in data
            assert not [value for value in wanted if value in data]

    scan()  # the state as log entries
    bare.orch("cluster", "leave", "--force")
    bare.orch("cluster", "restore", str(backup), *bare.datastore_options)
    scan()  # the state as a snapshot
