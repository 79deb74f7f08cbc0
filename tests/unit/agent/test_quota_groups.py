"""Quotas map to nested groups."""

from orch_agent.task.quota_groups import group_limits, group_of
from orch_proto.specs_pb2 import Quota

QUOTAS = [Quota(prefix="shop-eu", tasks=1), Quota(prefix="shop", memory_bytes=5), Quota(prefix="shop-", memory_bytes=0)]


def test_groups_nest_like_their_prefixes() -> None:
    """A name gets the group of every quota that covers it. A user without a prefix gets none."""
    found = [group_of(QUOTAS, name) for name in ("shop-eu_1", "shop-europe", "shop", "shopping", "")]
    assert found == ["q-shop/q-shop-/q-shop-eu", "q-shop/q-shop-", "q-shop", "", ""]
    assert group_limits(QUOTAS) == {"q-shop": 5, "q-shop/q-shop-": 0, "q-shop/q-shop-/q-shop-eu": -1}
