"""When the expiry of a user's certificate is a problem, and for whom."""

from orch_manager.ca.users import expiring_users, forget_expired, remove_user
from orch_manager.state.queries import redacted
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.objects_pb2 import Cluster
from support.status.snapshots import MINUTE, NOW, only


def _cluster() -> Cluster:
    cluster = Cluster()
    user = cluster.users.add(name="shop-ci", role="deploy", team="shop")
    user.certificates.add(serial="1", not_after_unix_ms=NOW + 60 * MINUTE, lifetime_ms=60 * MINUTE)
    return cluster


def _after(minutes: int, cluster: Cluster, serial: str | None = None) -> Snapshot:
    now_ms = NOW + minutes * MINUTE
    forget_expired(cluster, now_ms)
    return Snapshot(now_ms, ClusterInfoResponse(expiring_users=expiring_users(cluster, now_ms, serial=serial)))


def test_admins_and_the_user_are_warned_until_there_is_a_newer_certificate() -> None:
    cluster = _cluster()
    assert not find_problems(_after(47, cluster))
    assert only(_after(50, cluster)).summary == "has a certificate that expires in 10 minutes"
    assert "orch user renew shop-ci --team shop --lifetime 1h " in only(_after(50, cluster, "1")).command
    assert find_problems(_after(50, cluster, "2")) == find_problems(_after(50, cluster, "")) == []
    cluster.users[0].certificates.add(not_after_unix_ms=NOW + 110 * MINUTE, lifetime_ms=60 * MINUTE)
    assert find_problems(_after(50, cluster)) == find_problems(_after(61, cluster)) == []


def test_expiry_ends_the_access_but_not_the_problem() -> None:
    cluster = _cluster()
    assert only(_after(61, cluster)).summary == "has a certificate that has expired"
    assert "orch user create shop-ci --team shop " in only(_after(61, cluster)).command
    assert find_problems(_after(100_000, cluster))
    assert not cluster.users
    assert "shop-ci" not in str(redacted(cluster))
    remove_user(cluster, "shop-ci")
    assert find_problems(_after(61, cluster)) == []
