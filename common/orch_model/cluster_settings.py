"""Validates the settings of a cluster, both when a node creates it and when a manager updates it."""

from __future__ import annotations

from collections.abc import Iterator

from orch_model.access import privileges
from orch_model.limits import STACK_LABEL
from orch_model.network.addressing import port_problem
from orch_proto.specs_pb2 import ClusterSpec, PolicyRules


def policy_problems(rules: PolicyRules) -> Iterator[str]:
    """Yields the problems with the policy rules of the cluster or a node."""
    yield from filter(None, map(privileges.privilege_problem, (*rules.allow, *rules.deny)))
    for word in sorted(set(map(privileges.normalize, rules.allow)) & set(map(privileges.normalize, rules.deny))):
        yield f"{word!r} is both allowed and denied"
    for entry in rules.stack_grants:
        if not STACK_LABEL.fullmatch(entry.stack):
            yield f"{entry.stack!r} is not a valid stack name"
        yield from filter(None, map(privileges.privilege_problem, entry.privileges))
        if privileges.ADMIN_SOCKET in entry.privileges:
            yield f"{privileges.ADMIN_SOCKET} cannot be granted to a stack: it would make its deployers admins"


def cluster_problems(spec: ClusterSpec) -> Iterator[str]:
    """Yields the problems with the cluster settings. A value of 0 selects the default."""
    yield from policy_problems(spec.policy)
    if problem := port_problem(spec.network.data_path_port):
        yield problem
