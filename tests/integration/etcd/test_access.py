"""Certificates, etcd's users, the encryption key and prefixes: what is refused, what the error says, and the fix."""

import asyncio
import contextlib
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_consensus.datastore import Role
from orch_consensus.errors import DatastoreFull, ExternalDatastoreError
from orch_consensus.membership import Membership
from orch_etcd import provisioning
from orch_etcd.client import EtcdClient
from orch_etcd.directory import write_key, write_spec
from orch_etcd.endpoints import read_tls_files
from orch_etcd.provisioning import check_spec, create_state, erase_state, new_access
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.etcd_pb2 import RangeResponse
from support.consensus.clusters import member, numbered, propose, running, write
from support.etcd.etcd_cluster import EtcdCluster, check_access
from support.etcd_server import Authority, EtcdServer
from support.polling import until

pytestmark = [pytest.mark.usefixtures("impatient"), pytest.mark.slow]

MEMBERSHIP = Membership((member(1),))


@pytest.fixture
def other(tmp_path: Path, cluster: EtcdCluster) -> EtcdCluster:
    """Another cluster for the same prefix."""
    return EtcdCluster(tmp_path / "other", cluster.etcd, cluster.keys.prefix)


def use(spec: DatastoreSpec, files: tuple[Path, Path]) -> None:
    """Sets a client certificate and its key."""
    spec.cert_file, spec.key_file = map(str, files)


# ---- connections ---------------------------------------------------------------------------------

REFUSALS = {
    "wrong CA": "has a certificate that is not trusted .*; use the CA that signed it .--datastore-ca-file",
    "no CA": "not trusted .*--datastore-ca-file",
    "no client certificate": "requires a client certificate; set --datastore-cert-file and --datastore-key-file",
    "foreign client certificate": "rejects the client certificate; use one that etcd's --trusted-ca-file signed",
    "expired client certificate": "rejects the client certificate; .* has not expired",
    "wrong key": "root.crt and .*stranger.key are not a certificate and its key; use a matching pair",
    "missing file": "the client key for etcd, .*missing, cannot be read .No such file or directory.; put the file",
    "key for a CA": "root.key is not a certificate in PEM format; use the certificate of the CA",
    "http for https": "closes the connection; check .* whether it uses http or https",
    "closed port": "refuses the connection; check the URL",
}


@running
@pytest.mark.parametrize("mistake", REFUSALS)
async def test_a_mistake_in_the_settings_is_explained(etcd: EtcdServer, tmp_path: Path, mistake: str) -> None:
    """The error names the cause and the way out."""
    spec, stranger = etcd.spec(), Authority(tmp_path)
    match mistake:
        case "wrong CA":
            spec.ca_file = str(stranger.ca_file)
        case "no CA":
            spec.ca_file = ""
        case "no client certificate":
            spec.cert_file = spec.key_file = ""
        case "foreign client certificate":
            use(spec, stranger.issue("root"))
        case "expired client certificate":
            use(spec, etcd.authority.issue("expired", days=-1))
        case "wrong key":
            spec.key_file = str(stranger.issue("stranger")[1])
        case "missing file":
            spec.key_file = str(tmp_path / "missing")
        case "key for a CA":
            spec.ca_file = spec.key_file
        case "http for https":
            spec = DatastoreSpec(endpoints=[etcd.endpoints[0].replace("https", "http")], prefix="/orch/")
        case "closed port":
            spec.endpoints[:] = [f"https://{etcd.host}:1"]
    with pytest.raises(ExternalDatastoreError, match=REFUSALS[mistake]):
        await check_spec(spec)


@running
async def test_a_host_name_that_the_certificate_does_not_list_is_explained(tmp_path: Path) -> None:
    """The error names the endpoint, and says that its address is at fault."""
    etcd = EtcdServer(tmp_path, tls=True)
    etcd.authority.issue("member", addresses=["192.0.2.1"])  # replaces its files
    with (
        etcd,
        pytest.raises(ExternalDatastoreError, match=f"at {etcd.endpoints[0]} .* mismatch.* address that it lists"),
    ):
        await check_spec(etcd.spec())


@running
async def test_https_to_a_plain_etcd_is_explained(on_own: EtcdCluster) -> None:
    """It is not mistaken for an etcd that is down."""
    etcd = on_own.etcd
    with pytest.raises(ExternalDatastoreError, match="whether it uses http or https"):
        await check_spec(etcd.spec(endpoints=[etcd.endpoints[0].replace("http", "https")]))


@running
async def test_one_wrong_endpoint_is_refused_but_does_not_stop_a_manager(cluster: EtcdCluster) -> None:
    """New settings must be right. A manager that has a dead endpoint uses the others."""
    await cluster.bootstrap()
    spec, dead = cluster.access.spec, f"https://{cluster.etcd.host}:1"
    spec.endpoints.insert(0, dead)
    with pytest.raises(
        ExternalDatastoreError, match=f"etcd at {dead} refuses the connection; .* or leave out that endpoint"
    ):
        await check_spec(spec)
    write_spec(cluster.path(1), spec)
    await propose(await cluster.start(1), b"x")


@running
async def test_files_that_would_fail_the_next_start_are_reported(cluster: EtcdCluster) -> None:
    """The manager keeps working with the settings that it has read, and says what is wrong until it is corrected."""
    datastore = await cluster.grow(1)

    def reported() -> str:
        external = datastore.status().external
        return str(external.file_problem or "") if external else ""

    spec = cluster.etcd.spec()
    spec.prefix, spec.cert_file = cluster.keys.prefix, "/mistyped.pem"
    write_spec(cluster.path(1), spec)
    await until(lambda: "/mistyped.pem, cannot be read" in reported())
    await write(datastore, [b"still"], at_once=1)
    write_spec(cluster.path(1), cluster.access.spec)
    await until(lambda: not reported())


@running
async def test_certificate_files_are_replaced_while_running(cluster: EtcdCluster, tmp_path: Path) -> None:
    """A renewed certificate is taken up without an election. A wrong one is reported until it is replaced."""
    files = tmp_path / "client.crt", tmp_path / "client.key"

    def install(new: tuple[Path, Path]) -> None:
        for source, target in zip(new, files, strict=True):
            shutil.copy(source, target)

    def expiry() -> int:
        status = leader.status().external
        return status.certificate_expiry_unix_ms if status else 0

    install(cluster.etcd.authority.issue("old", days=1))
    use(cluster.access.spec, files)
    leader = await cluster.grow(1)
    await until(expiry)
    old_expiry, term = expiry(), leader.status().term
    renewed = cluster.etcd.authority.issue("renewed", days=9)
    shutil.copy(renewed[0], files[0])
    await asyncio.sleep(0.25)  # the files do not match for a while
    await propose(leader, b"between")
    install(renewed)
    await until(lambda: expiry() > old_expiry)
    assert (await propose(leader, b"renewed")).term == term
    install(Authority(tmp_path / "stranger").issue("root"))
    await cluster.problem(1, "rejects the client certificate")
    install(renewed)
    await propose(await cluster.leader(), b"repaired")
    assert await cluster.agree() == [b"between", b"renewed", b"repaired"]


def test_files_that_change_while_they_are_read_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The new certificate was read with the old key, and the new key arrived before the pair was checked."""
    authority, load = Authority(tmp_path / "ca"), ssl.SSLContext.load_cert_chain
    old, new = authority.issue("old"), authority.issue("new")

    def renew_and_load(context: ssl.SSLContext, certificate: str, key: str, password: str) -> None:
        shutil.copy(new[1], key)
        load(context, certificate, key, password)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", renew_and_load)
    with pytest.raises(ExternalDatastoreError, match="not a certificate and its key"):
        read_tls_files(DatastoreSpec(cert_file=str(new[0]), key_file=str(old[1])))


@pytest.fixture
def with_users(tmp_path: Path) -> Iterator[EtcdCluster]:
    """A cluster whose certificate names a user that may only use its prefix."""
    with EtcdServer(tmp_path / "etcd", tls=True, quota_bytes=4 << 20) as etcd:
        for name in ("root", "orch"):
            etcd.ctl("user", "add", name, "--no-password")
            etcd.ctl("role", "add", name)
            etcd.ctl("user", "grant-role", name, name)
        etcd.ctl("role", "grant-permission", "orch", "--prefix", "readwrite", "/orch/")
        etcd.ctl("auth", "enable")
        cluster = EtcdCluster(tmp_path, etcd, "/orch/")
        use(cluster.access.spec, etcd.authority.issue("orch"))
        yield cluster


@running
async def test_a_role_that_is_limited_to_the_prefix_is_enough(with_users: EtcdCluster) -> None:
    """Everything works with etcd's users and roles. A denial is explained, and ends with the grant."""
    cluster, etcd = with_users, with_users.etcd
    cluster.configure(snapshot_every_entries=10)
    await write(await cluster.grow(2), numbered(20))
    await until(lambda: cluster.recorders[1].snapshots)
    await cluster.datastores[1].stop()
    await propose(await cluster.leader(), b"next")
    elsewhere, unknown = etcd.spec("/elsewhere/"), etcd.spec("/orch/")
    use(elsewhere, etcd.authority.issue("orch"))
    use(unknown, etcd.authority.issue("unknown"))
    for spec in (elsewhere, unknown):
        with pytest.raises(ExternalDatastoreError, match="etcd denies access; grant the user"):
            await check_spec(spec)
    etcd.ctl("user", "revoke-role", "orch", "orch")
    await cluster.problem(2, "etcd denies access")
    etcd.ctl("user", "grant-role", "orch", "orch")
    await propose(await cluster.leader(), b"last")
    await cluster.start(1)
    assert await cluster.agree() == [*numbered(20), b"next", b"last"]
    await cluster.stop()
    await erase_state(cluster.access)
    assert not etcd.ctl("get", "--prefix", "/orch/")


@pytest.mark.long
@running
async def test_a_limited_role_learns_that_etcd_is_full(with_users: EtcdCluster) -> None:
    """A manager that gets no lease says why, although etcd may reserve some calls for its administrators."""
    cluster = with_users
    await cluster.bootstrap()
    with pytest.raises(DatastoreFull):  # noqa: PT012
        for _ in range(1000):
            await cluster.put({b"/orch/filler": bytes(1 << 18)})
    await cluster.start(1)
    await cluster.problem(1, "etcd is out of space")


# ---- encryption ----------------------------------------------------------------------------------


@running
async def test_etcd_holds_no_clear_text(on_own: EtcdCluster) -> None:
    """Neither etcd's database nor its write-ahead log contains a command, a snapshot, a member or the key itself."""
    cluster = on_own
    cluster.configure(snapshot_every_entries=5)
    await cluster.bootstrap(write_state=lambda stream: stream.writelines([b"secret from a backup\n"]))
    await cluster.start(1)
    await cluster.join(2)
    await write(await cluster.leader(), [b"secret in the log"] * 10)
    await until(lambda: cluster.recorders[1].snapshots)
    files = [path for path in (cluster.etcd.directory / "etcd0").rglob("*") if path.is_file()]
    data = b"".join(path.read_bytes().rstrip(b"\0") for path in files)
    key = cluster.access.encryption_key.split()[-1]
    assert cluster.keys.log in data
    for secret in (b"secret", b"node-1", b"node-2", key.encode(), bytes.fromhex(key)):
        assert secret not in data


@running
async def test_a_wrong_encryption_key_changes_nothing(cluster: EtcdCluster, other: EtcdCluster) -> None:
    """A manager with a wrong or missing key says so and writes nothing. It continues once the right one is back."""
    await write(await cluster.grow(1), numbered(3))
    await cluster.stop()
    before = await cluster.read(cluster.keys.root)
    write_key(cluster.path(1), other.access, None)
    status = (await cluster.start(1)).status()
    assert (status.role, status.applied_index) == (Role.FOLLOWER, 0)
    problem = await cluster.problem(1, "this manager's encryption key does not decrypt the state in etcd")
    assert "copy data.key from another manager" in problem.advice
    (cluster.path(1) / "data.key").unlink()
    await cluster.problem(1, "data.key, is missing")
    assert await cluster.read(cluster.keys.root) == before
    write_key(cluster.path(1), cluster.access, None)
    await propose(await cluster.leader(), b"next")
    assert await cluster.agree() == [*numbered(3), b"next"]


@running
@pytest.mark.parametrize("damage", ["swapped", "flipped", "truncated", "emptied", "snapshot", "term", "deleted"])
async def test_altered_values_are_never_applied(cluster: EtcdCluster, damage: str) -> None:
    """A manager names the key, does not lead, and continues once the change is undone."""
    await cluster.bootstrap(write_state=lambda stream: stream.writelines([b"snapshot\n"]))
    await cluster.start(1)
    await write(await cluster.leader(), numbered(3), at_once=1)
    await cluster.stop()
    keys, original = cluster.keys, await cluster.read(cluster.keys.root)
    _, second, third = await cluster.read(keys.log)
    (part,) = await cluster.read(keys.snapshots)
    value = original[second]
    changes = {
        "swapped": {second: original[third], third: value},
        "flipped": {second: value[:-20] + bytes([value[-20] ^ 1]) + value[-19:]},
        "truncated": {second: value[:5]},
        "emptied": {second: b""},
        "snapshot": {part: value},
        "term": {keys.term: b"nonsense"},
    }
    if damage == "deleted":
        cluster.etcd.ctl("del", second.decode())
    else:
        await cluster.put(changes[damage])
    datastore = await cluster.start(1)
    problem = await cluster.problem(1, "in etcd is missing or was altered; undo the change")
    assert {"snapshot": part, "term": keys.meta}.get(damage, second).decode() in problem.reason
    assert datastore.status().role is Role.FOLLOWER
    assert cluster.machines[1].commands in ([], [b"snapshot", b"0"])
    await cluster.put(original)
    assert await cluster.agree() == [b"snapshot", *numbered(3)]


# ---- prefixes ------------------------------------------------------------------------------------


@running
async def test_a_prefix_holds_one_cluster(
    cluster: EtcdCluster, other: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second cluster is refused. It may overwrite one whose managers have stopped, and they then stay out."""
    monkeypatch.setattr(provisioning.defaults, "ETCD_LEASE_MS", 0)
    await write(await cluster.grow(1), numbered(3), at_once=1)
    assert await check_spec(other.access.spec) == cluster.access.state_id
    before = await cluster.read(cluster.keys.root)
    with pytest.raises(
        ExternalDatastoreError, match=r"already holds a cluster .*--datastore-prefix.*--datastore-overwrite"
    ):
        await create_state(other.access, MEMBERSHIP)
    with pytest.raises(ExternalDatastoreError, match="still has running managers; stop them first"):
        await create_state(other.access, MEMBERSHIP, overwrite=True)
    await erase_state(other.access)
    assert await cluster.read(cluster.keys.root) == before
    await cluster.stop()
    with pytest.raises(ExternalDatastoreError, match="already holds a cluster"):
        await create_state(other.access, MEMBERSHIP)
    await other.bootstrap(overwrite=True)
    await cluster.start(1)
    await cluster.problem(1, "etcd holds another cluster's state")
    await other.start(1)
    await propose(await other.leader(), b"new")
    await other.restart()
    assert await other.agree() == [b"new"]
    assert cluster.machines[1].commands == []


@running
async def test_a_late_erasure_spares_the_next_state(
    cluster: EtcdCluster, other: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every manager erases what a migration has left. A slow one must not erase the state of the next migration."""
    await cluster.bootstrap()
    get = EtcdClient.get

    async def slow_get(client: EtcdClient, *keys: bytes) -> RangeResponse:
        response = await get(client, *keys)
        monkeypatch.setattr(EtcdClient, "get", get)
        await other.bootstrap(overwrite=True)
        return response

    monkeypatch.setattr(EtcdClient, "get", slow_get)
    await erase_state(cluster.access)
    await check_access(other.access)


@running
async def test_a_state_in_use_is_not_erased(cluster: EtcdCluster) -> None:
    """A manager that was recovered by force takes a migration for failed, although the others have switched."""
    await cluster.grow(1)
    with pytest.raises(ExternalDatastoreError, match="another manager is still using it"):
        await erase_state(cluster.access)
    await check_access(cluster.access)


@running
async def test_a_state_that_others_have_led_since_is_not_erased(cluster: EtcdCluster) -> None:
    """Its managers may be down. Whoever missed their election cannot know that the state is obsolete."""
    datastore = await cluster.grow(1)
    await datastore.stop()
    cluster.access.known_term = datastore.status().term - 1
    with pytest.raises(ExternalDatastoreError, match="another manager has led it since"):
        await erase_state(cluster.access)
    cluster.access.known_term += 1
    await erase_state(cluster.access)
    assert not await check_spec(cluster.access.spec)


@running
async def test_an_older_copy_does_not_replace_a_state_that_awaits_its_first_leader(cluster: EtcdCluster) -> None:
    """After a migration's switch, that state is the only one. Neither a deposed leader nor a restore may replace it."""
    await create_state(cluster.access, MEMBERSHIP, cluster_id="ours", index=20)
    with pytest.raises(ExternalDatastoreError, match="already holds a cluster"):
        await create_state(new_access(cluster.access.spec), MEMBERSHIP, cluster_id="ours", index=19)


@running
async def test_an_interrupted_creation_can_be_repeated(cluster: EtcdCluster) -> None:
    """A state that has never had a leader is replaced, unless it belongs to another cluster."""
    await create_state(new_access(cluster.access.spec), MEMBERSHIP, cluster_id="ours")
    with pytest.raises(ExternalDatastoreError, match="already holds a cluster"):
        await create_state(new_access(cluster.access.spec), MEMBERSHIP, cluster_id="theirs")
    await cluster.bootstrap(cluster_id="ours")
    await check_access(cluster.access)


@running
@pytest.mark.parametrize("prefixes", [("/side/", "/side2/"), ("/outer/", "/outer/log/"), ("/top/meta/", "/top/")])
async def test_clusters_with_other_prefixes_are_left_alone(
    etcd: EtcdServer, tmp_path: Path, prefixes: tuple[str, str]
) -> None:
    """Two clusters write, trim and erase side by side, even if one prefix lies below the other."""
    erased, kept = (EtcdCluster(tmp_path / str(number), etcd, prefix) for number, prefix in enumerate(prefixes))
    async with contextlib.AsyncExitStack() as stack:
        for cluster in (kept, erased):
            stack.push_async_callback(cluster.close)
            cluster.configure(snapshot_every_entries=5)
            await write(await cluster.grow(1), [cluster.keys.root] * 20, at_once=5)
            await until(lambda: cluster.recorders[1].snapshots)  # noqa: B023
        await erase_state(erased.access, last_member=1)
        problem = await erased.problem(1, f"etcd holds no cluster under {prefixes[0]}")
        assert "orch --stale backup save" in problem.advice
        await kept.restart()
        assert await kept.agree() == [kept.keys.root] * 20


@running
async def test_a_start_removes_half_written_files(cluster: EtcdCluster) -> None:
    """A killed manager's temporary file is removed. An operator's dated copy stays."""
    await cluster.grow(1)
    leftover, copy = (cluster.path(1) / name for name in (".member.json.0123abcd.tmp", ".datastore.json.20260101"))
    leftover.touch()
    copy.touch()
    await cluster.restart()
    assert not leftover.exists()
    assert copy.exists()
