"""The quotas of teams map to groups."""

from orch_agent.task.quota_groups import group_limits, group_of
from orch_proto.specs_pb2 import Team


def test_each_team_with_a_quota_has_a_group() -> None:
    """A team from before a schema migration keeps the group in which its tasks already run."""
    teams = {
        "shop": Team(name="shop", memory_bytes=5),
        "blog": Team(name="blog", tasks=1, former_prefix="blog-"),
        "none": Team(name="none", memory_bytes=0),
        "free": Team(name="free"),
    }
    assert [group_of(teams, owner) for owner in ("shop", "free", "unknown", "")] == ["q-shop", "", "", ""]
    assert group_limits(teams) == {"q-shop": 5, "q-blog-": -1, "q-none": 0}
