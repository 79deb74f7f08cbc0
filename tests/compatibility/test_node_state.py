"""A node continues from the state directory of every release, and from the run directory of the previous one.

Only a rolling upgrade keeps the run directory. An offline upgrade stops the containers, and deletes it.
"""

import os
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

from compatibility.fixtures import (
    PASSWORD,
    PREVIOUS,
    RELEASES,
    SUBNET,
    VARIABLES,
    Release,
    as_json,
    losses,
    wiki_status,
)
from orch._connection.contexts import Context
from orch_agent.daemon.directories import convert_old_files
from orch_agent.host.membership import NodeStateFile
from orch_agent.logs.log_records import parse_record
from orch_agent.observability.request_history import RequestHistory
from orch_agent.observability.usage_history import UsageHistory
from orch_agent.task.finished_jobs import FinishedJobs
from orch_agent.task.kept_containers import KeptContainers
from orch_agent.task.record import TaskRecords
from orch_agent.volumes.btrfs.pool import LOOPBACK_IMAGE
from orch_agent.volumes.store import VolumeStore
from orch_agent.volumes.unpacking import unpack
from orch_images.store import ImageStore
from orch_proto.node_pb2 import UsageCall
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_rpc.certificates import is_issued_by
from orch_rpc.identity import IdentityStore
from orch_runtime.supervisor.container import load_container
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.tiers import sampled_in_ci

pytestmark = pytest.mark.guarantee("upgrades keep containers running")

#: Commit 75712514 kept no history of usage, no files of stopped containers, and no earlier certificates.
FIRST = RELEASES[0]

type Unpack = Callable[[Release, str], Path]


def releases_with(name: str) -> list[Release]:
    return [release for release in RELEASES if release.has(name)]


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Unpack:
    """Returns a node's directories `state` and `run`. Each archive is unpacked only once."""
    return cache(lambda release, node: release.unpack(node, tmp_path_factory.mktemp(node)))


@pytest.fixture
def worker(release: Release, unpacked: Unpack) -> Path:
    return unpacked(release, "node-2")


def recorded_node(release: Release) -> dict[str, Any]:
    nodes: list[dict[str, Any]] = list(release.expected["objects"]["Node"].values())
    return next(node for node in nodes if node["description"]["hostname"] == "node-2")


def is_running(task: dict[str, Any]) -> bool:
    return bool(task["status"]["state"] == "TASK_STATE_RUNNING")


def assert_orders(directory: Path) -> None:
    assert (directory / "orders").read_text() == "first order\n"
    assert (directory / "latest").readlink() == Path("orders")


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_membership_and_certificates(release: Release, worker: Path) -> None:
    """The node knows its ID and its managers, and has its current and its retired certificate."""
    node, identities = recorded_node(release), IdentityStore(worker / "state")
    membership, identity = NodeStateFile(worker / "state").load_verified(identities), identities.load()
    assert membership is not None
    assert identity is not None
    assert (membership.node_id, membership.managers) == (node["id"], ("172.31.249.11:2377",))
    assert (identity.name, identity.roots_digest) == (node["id"], node["certificate"]["roots_digest"])
    assert [each.name for each in identities.retired()] == ([] if release == FIRST else [node["id"]])
    identity.check_valid(release.expected["unix_ms"])


@pytest.mark.parametrize("node", ["node-1", "node-2"])
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_images(release: Release, unpacked: Unpack, node: str) -> None:
    """The image keeps its name and its files, whether it was built on the node or came from another."""
    store = ImageStore(unpacked(release, node) / "state/images", durable=False)
    store.collect_garbage()
    (layer,) = store.lower_dirs(store.resolve("notes:1"))
    assert Path(layer, "site/index.html").read_text() == "from the image\n"


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_volumes_and_containers(release: Release, worker: Path) -> None:
    """A volume keeps its labels and data, and a stopped container keeps its image and its anonymous volume."""
    (worker / "state/volumes" / LOOPBACK_IMAGE).unlink(missing_ok=True)  # the store would mount it
    volumes = VolumeStore(worker / "state/volumes")
    data = volumes.inspect("shop_data")
    assert (data.damage, data.labels["keep"]) == ("", "yes")
    assert_orders(Path(data.path))
    if release == FIRST:
        return
    (container,) = KeptContainers(worker / "state/containers").records.values()
    assert container.image_id == ImageStore(worker / "state/images").resolve("notes:1").id
    copies = release.expected["objects"]["VolumeCopy"].values()
    recorded = {copy["volume"] for copy in copies if copy["node_id"] == recorded_node(release)["id"]}
    assert sorted({*container.volumes, *recorded}) == list(volumes.names())


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_logs_and_finished_jobs(release: Release, unpacked: Unpack, worker: Path) -> None:
    """The database's log can be read, and the nodes remember the jobs that must not run again."""
    states = [unpacked(release, "node-1") / "state", worker / "state"]
    for state in states * 2:  # The second start finds nothing to convert.
        convert_old_files(state)
    tasks = release.expected["objects"]["Task"].values()
    jobs = [task["id"] for task in tasks if task["service_name"] == "shop_report"]
    assert jobs
    assert all(any(job in FinishedJobs(state / "finished-jobs") for state in states) for job in jobs)
    (database,) = (task for task in tasks if task["service_name"] == "shop_db" and is_running(task))
    line = parse_record((worker / "state/logs" / database["id"] / "container.log").read_bytes())
    assert line is not None
    assert line.line == b"started\n"


@pytest.mark.parametrize("release", RELEASES[RELEASES.index(PREVIOUS) :], ids=str)
def test_task_records(release: Release, worker: Path) -> None:
    """The agent and the supervisor find the running tasks, with their secrets."""
    tasks, node_id = release.expected["objects"]["Task"], recorded_node(release)["id"]
    records = TaskRecords(worker / "run/tasks").load()
    running = {each.task.id: each for each in records if each.status.state == TASK_STATE_RUNNING}
    assert running.keys() == {key for key, task in tasks.items() if task["node_id"] == node_id and is_running(task)}
    for record in running.values():
        recorded = tasks[record.task.id]
        assert not list(losses(recorded["spec"], as_json(record.task.spec)))
        container = load_container(record.task.id, str(worker / "run/runtime/containers" / record.task.id))
        assert container is not None
        assert container.pid == recorded["status"]["container"]["pid"]
    (database,) = (record for record in running.values() if record.task.service_name == "shop_db")
    assert [secret.spec.data for secret in database.dependencies.secrets.values()] == [PASSWORD.encode()]


@pytest.mark.parametrize("release", RELEASES[1:], ids=str)
def test_history_of_usage(release: Release, worker: Path) -> None:
    """The node still knows how much memory it used."""
    history, now_ms = UsageHistory(), release.expected["unix_ms"] // 10_000 * 10_000
    history.load((worker / "state/usage/history").read_bytes())
    assert any(history.answer(UsageCall(since_unix_ms=now_ms - 600_000, step_ms=10_000, steps=60), now_ms).node.memory)
    week = UsageCall(since_unix_ms=(now_ms // 3_600_000 - 167) * 3_600_000, step_ms=3_600_000, steps=168)
    assert any(history.answer(week, now_ms).node.memory)


@pytest.mark.parametrize("release", releases_with("office.yml"), ids=str)
def test_history_of_requests(release: Release, worker: Path) -> None:
    """The node still knows the request that it has passed on."""
    history, now_ms = RequestHistory(), release.expected["unix_ms"] // 10_000 * 10_000
    history.load((worker / "state/usage/requests").read_bytes())
    for step_ms in (10_000, 3_600_000):
        call = partial(UsageCall, since_unix_ms=(now_ms // step_ms - 120) * step_ms, step_ms=step_ms, steps=121)
        assert any(history.answer(call(service_id=each)).series for each in release.expected["objects"]["Service"])


@pytest.mark.needs("root")
@pytest.mark.parametrize("release", releases_with("volume.tar"), ids=str)
def test_exported_volume(release: Release, tmp_path: Path) -> None:
    """An exported volume can be imported."""
    with (release.directory / "volume.tar").open("rb") as archive:
        unpack(archive, str(tmp_path), exact=False, on_data=lambda _size_bytes: None)
    assert_orders(tmp_path)


@pytest.mark.parametrize("release", releases_with("ci.orch-context"), ids=str)
def test_context(release: Release) -> None:
    """A user's context file can be imported."""
    context = Context.from_json((release.directory / "ci.orch-context").read_text(), "the fixture")
    assert (context.name, context.endpoints) == ("ci", ("172.31.249.11:2377",))
    assert is_issued_by(context.certificate.encode(), [context.roots.encode()])


@pytest.mark.long
@pytest.mark.parametrize("release", sampled_in_ci(RELEASES, FIRST, PREVIOUS), ids=str)
def test_cluster_starts(release: Release, tmp_path: Path) -> None:
    """Both nodes start on the recorded directories, as after a power loss, and run the stack with its data.

    It uses the real clock. The recorded certificates last for 20 years. A node keeps logs only for a week, so the
    test gives the log files today's date.
    """
    cluster = Playground(f"recorded-{os.getpid()}", SUBNET, tmp_path, workers=1, datastore="embedded")
    with running_playground(cluster, "--own-images", "--no-disks", "--no-cluster"):
        for node in cluster.nodes:
            cluster.power_off(node.number)
            node.state_dir.rename(f"{node.state_dir}.empty")
            (release.unpack(node.hostname, node.state_dir.with_name("unpacked")) / "state").rename(node.state_dir)
            for log in node.state_dir.glob("logs/*/container.log"):
                log.touch()
        cluster.start()
        cluster.orch("cluster", "unlock", stdin=release.expected["unlock_key"])
        recorded = release.expected["objects"]["Task"]
        count = sum(map(is_running, recorded.values()))

        def is_replaced() -> bool:
            return len([task for task in cluster.running() if task.id not in recorded]) == count

        wait_for(is_replaced, "new tasks of all services", 90)
        assert cluster.get(8080, "/index.html") + cluster.get(8080, "/page.html") == "from the image\nwelcome\n"
        files = cluster.orch("exec", "shop_db", "/busybox", "cat", "/data/latest", "/run/secrets/password").stdout
        assert files == f"first order\n{PASSWORD}"
        assert cluster.orch("logs", "shop_db").stdout.count("started") >= 2, "the old task's log is missing"
        jobs = {task.id for task in cluster.tasks("shop_report")}
        assert jobs <= recorded.keys(), "the job has run again"
        if release != FIRST:
            cluster.orch("cp", "note:/note", str(tmp_path))
            assert (tmp_path / "note").read_text() == "kept\n"
        if release.has("office.yml"):  # since 0.2.0
            check_office(cluster)
        if release.has("blog.yml"):  # since 0.3.0
            check_blog(cluster, release)


def check_office(cluster: Playground) -> None:
    """The access rules hold, the canary still waits, a removed service has its log, and both pools have their data."""
    wait_for(lambda: wiki_status(cluster, VARIABLES["STAFF"]) == "200", "the route")
    assert wiki_status(cluster, "ann:wrong") == "401"
    assert {task.spec.container.env[0] for task in cluster.running("office_wiki")} == {"RELEASE=1", "RELEASE=2"}
    assert not cluster.running("office_archive")
    assert "last words" in cluster.orch("logs", "gone_app").stdout
    cluster.orch("volume", "failover", "office_ledger")
    assert cluster.orch("exec", "office_ledger", "/busybox", "cat", "/data/entries").stdout == "first entry\n"


def check_blog(cluster: Playground, release: Release) -> None:
    """The service has its variable, its shipped file and its anonymous volume, and a plan knows the manual change."""
    script = "echo $TITLE; /busybox cat /pages/index.html /drafts/next"
    assert cluster.orch("exec", "blog_web", "/busybox", "sh", "-c", script).stdout == "News\nfirst post\nsecond post\n"
    plan = cluster.orch("plan", "--stack", "blog", str(release.directory / "blog.yml"), ok=False)
    assert "manually" in plan.stdout, plan
    assert "TITLE" not in plan.stdout, plan
