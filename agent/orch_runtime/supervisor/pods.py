"""Ties a container to the partner whose network namespace it shares: it never runs without it."""

from __future__ import annotations

from orch_runtime import names
from orch_runtime.errors import WrongState

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import Plan
    from orch_runtime.supervisor.core import Supervisor


def with_partner(supervisor: Supervisor, plan: Plan) -> Plan:
    """Returns a plan that joins the network namespace of its partner, if it has one.

    Raises:
        WrongState: the partner does not run.
    """
    if "partner" not in plan:
        return plan
    partner = supervisor.containers.get(plan["partner"])
    if partner is None or partner.status not in (names.STATUS_RUNNING, names.STATUS_PAUSED):
        raise WrongState("its partner is not running")
    return {**plan, "network": "path", "netns_path": f"/proc/{partner.pid}/ns/net"}


def kill_sharers(supervisor: Supervisor, partner_id: str) -> None:
    """Kills all processes in the containers that share a container's network, without a grace period."""
    for sharer in [each for each in supervisor.by_pid.values() if each.partner == partner_id]:
        supervisor.kill(sharer, 9, all_processes=False)
        supervisor.cgroups.kill(sharer.cgroup)
