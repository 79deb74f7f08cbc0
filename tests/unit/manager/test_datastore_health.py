"""What `cluster info`, `orch doctor` and the metrics say about etcd, and to whom."""

import re
from collections import Counter
from dataclasses import replace

import pytest
from prometheus_client import generate_latest

from orch_consensus.datastore import EndpointStatus, ExternalDatastoreStatus
from orch_consensus.errors import DatastoreFull, ExternalDatastoreError
from orch_manager.api.datastore_health import describe
from orch_manager.observability.metrics import StateCollector
from orch_manager.observability.object_metrics import ObjectCollector
from orch_manager.state.census import Census
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from support.paths import ROOT
from support.simulation.cluster import SimulatedCluster
from support.simulation.virtual_time import run

DAY_MS = 86_400_000
UP = [EndpointStatus(f"https://etcd-{n}:2379", "", n, n == 1, "3.4.23", 0.002, 100, 50, 1000) for n in range(1, 6)]
DOWN = [EndpointStatus(each.url, "does not answer", advice="check the URL") for each in UP]
HEALTHY = ExternalDatastoreStatus("/orch/", tuple(UP[:3]), voters=3, certificate_expiry_unix_ms=30 * DAY_MS)
AWAY = ExternalDatastoreError("etcd at https://etcd-1:2379 does not answer", "start it")


def with_third(endpoint: EndpointStatus) -> ExternalDatastoreStatus:
    return replace(HEALTHY, endpoints=(*UP[:2], endpoint))


@pytest.mark.parametrize(
    ("voters", "up", "down", "tolerated"),
    [(1, 1, 0, 0), (2, 2, 0, 0), (3, 3, 0, 1), (3, 2, 1, 0), (3, 1, 0, 0), (3, 2, 0, 0), (5, 4, 1, 1), (5, 2, 0, 0)],
)
def test_tolerance_counts_the_members_that_answer(voters: int, up: int, down: int, tolerated: int) -> None:
    """Only members that have answered count. One that the managers have no URL of may be down."""
    assert ExternalDatastoreStatus("/", (*UP[:up], *DOWN[up : up + down]), voters).failure_tolerance == tolerated


def test_a_member_with_two_urls_counts_once() -> None:
    """A second name for the same member adds no tolerance."""
    same = [replace(each, member_id=7) for each in UP[:2]]
    assert ExternalDatastoreStatus("/", (*same, replace(UP[2], member_id=8)), 3).failure_tolerance == 0


@pytest.mark.parametrize(
    ("status", "problem", "expected"),
    [
        (HEALTHY, None, []),
        (
            with_third(DOWN[2]),
            None,
            ["etcd-3:2379 does not answer; check the URL", "another etcd member.*bring the failed"],
        ),
        (replace(HEALTHY, endpoints=tuple(DOWN[:3])), AWAY, ["does not answer; start it"]),
        (replace(HEALTHY, endpoints=tuple(UP[:1])), None, ["an etcd member.*list all 3 members"]),
        (replace(HEALTHY, endpoints=tuple(UP[:1]), voters=1), None, ["an etcd member.*run three members"]),
        (with_third(replace(UP[2], size_bytes=800)), None, []),
        (with_third(replace(UP[2], size_bytes=850)), None, ["85 % of its space.*defrag"]),
        (replace(HEALTHY, file_problem=ExternalDatastoreError("no key", "copy it")), None, ["a restart: no key; copy"]),
        (HEALTHY, DatastoreFull("full", ""), ["is full.*alarm disarm"]),
        (with_third(replace(UP[2], latency_s=0.3)), None, ["etcd-3:2379 took more than 100 ms"]),
        (with_third(replace(UP[2], url="http://etcd-3:2379")), None, ["plain http"]),
        (replace(HEALTHY, certificate_expiry_unix_ms=3 * DAY_MS), None, ["expires within 2 days"]),
        (replace(HEALTHY, certificate_expiry_unix_ms=1), None, ["has expired"]),
        (replace(HEALTHY, certificate_expiry_unix_ms=0), None, []),
        (ExternalDatastoreStatus("/", (EndpointStatus(UP[0].url),)), None, ["does not report its size or quota"]),
    ],
)
def test_findings(status: ExternalDatastoreStatus, problem: ExternalDatastoreError | None, expected: list[str]) -> None:
    """Each fault gives its findings with advice, and no others."""
    found = [f"{each.what}; {each.advice}" for each in describe(status, problem, DAY_MS).findings]
    assert len(found) == len(expected), found
    assert all(map(re.search, expected, found, strict=True)), found


async def on_etcd(external: ExternalDatastoreStatus, **changes: object) -> SimulatedCluster:
    """Returns a stopped cluster whose datastore reports this status of etcd."""
    cluster = SimulatedCluster(1, nodes=1)
    await cluster.start()
    await cluster.finish()
    status = replace(cluster.store.datastore.status(), external=external, **changes)  # type: ignore[arg-type]
    cluster.store.datastore.status = lambda: status  # type: ignore[method-assign]
    cluster.manager.leader._status = lambda: status
    return cluster


@pytest.mark.parametrize("role", UserRole)
@pytest.mark.parametrize("leader_id", [1, None])
def test_only_administrators_see_etcd(role: UserRole, leader_id: int | None) -> None:
    """Other users learn the datastore's type and that it is unusable, but no address, prefix or weakness."""

    async def scenario() -> None:
        plain = with_third(replace(DOWN[2], url="http://etcd-3:2379"))
        cluster = await on_etcd(plain, problem=AWAY, leader_id=leader_id)
        calling_as(Caller(CallerKind.USER, "ann", user_role=role), "Control/ClusterInfo")
        info = await cluster.manager.control.cluster.info(stale=False, all_managers=True)
        assert info.datastore_type == "etcd"
        assert any("etcd" in warning for warning in info.warnings)
        for secret in ("etcd-1", "etcd-3", "/orch/", "plain http", "3.4.23"):
            assert (secret in str(info)) is (role is UserRole.ADMIN), secret

    run(scenario())


def test_a_manager_without_state_speaks_only_for_itself() -> None:
    """It cannot know whether the others have a leader."""

    async def scenario() -> None:
        cluster = await on_etcd(HEALTHY, problem=AWAY, leader_id=None, applied_index=0)
        calling_as(Caller(CallerKind.USER, "ann", user_role=UserRole.ADMIN), "Control/ClusterInfo")
        info = await cluster.manager.control.cluster.info(stale=False)
        assert info.warnings[0].startswith(f"this manager cannot work: {AWAY.reason}")

    run(scenario())


def test_metrics_leave_out_what_is_unknown() -> None:
    """The series of etcd are the documented ones. A failed endpoint has no size, and no state means no node counts."""

    async def scrape(**changes: object) -> str:
        cluster = await on_etcd(with_third(DOWN[2]), **changes)
        metrics = cluster.manager.metrics
        metrics.export_own_log(enabled=False)
        metrics.registry.register(StateCollector(cluster.store, version="", node_id="", dropped=Counter(), failures={}))
        objects = ObjectCollector(cluster.store, Census(cluster.store), cluster.manager.registry.clock)
        return generate_latest(metrics.registry).decode() + " ".join(each.name for each in await objects.in_thread())

    async def scenario() -> None:
        text, page = await scrape(), (ROOT / "docs/reference/metrics.md").read_text()
        assert set(re.findall(r"orch_datastore_\w+", text)) == set(re.findall(r"orch_datastore_\w+", page))
        assert not [name for name in re.findall(r"`(\w+)`", page.partition("are not exported")[2]) if name in text]
        assert re.findall(r".*etcd-3.*", text) == ['orch_datastore_endpoint_up{endpoint="https://etcd-3:2379"} 0.0']
        assert "\norch_datastore_usable 1.0" in text
        text = await scrape(applied_index=0, problem=AWAY)
        assert "\norch_datastore_usable 0.0" in text
        assert "orch_nodes" not in text

    run(scenario())
