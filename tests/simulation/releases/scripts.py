"""Fixed sequences. Each has once broken an invariant. `known_faults.py` names those that still do."""

from __future__ import annotations

from typing import Any

from simulation.releases.operations import (
    ChangeLeader,
    Deploy,
    DeployWorker,
    Drain,
    FallAsleep,
    LoseNode,
    MoveVolume,
    Pause,
    Promote,
    RollBackService,
    RollBackStack,
    RotateSecret,
    RunJob,
    Scale,
    ToggleProxyProtocol,
    Visit,
)
from simulation.releases.stacks import Shape

#: The arguments of `play`, by name.
SCRIPTS: dict[str, tuple[Any, ...]] = {
    "waiting-service-gets-no-tasks": (
        Shape(route=True, idle=True, migration="job"),
        Deploy(),
        FallAsleep(),
        Deploy(migration="fails"),
    ),
    "stop-first-stops-for-an-unplaceable-candidate": (
        Shape(replicas=1, order="stop-first"),
        Deploy(),
        Deploy("unplaceable"),
    ),
    "continue-ends-global-service": (
        Shape(replicas="global", failure_action="continue"),
        Deploy(),
        Deploy("unplaceable"),
    ),
    "canary-stops-scheduled-job": (Shape(canary=True, schedule=True), Deploy(), Deploy(), RunJob()),
    "rollback-waits-for-old-migration": (Shape(migration="job"), Deploy(), Deploy(), RollBackStack()),
    "route-leaves-before-successor-runs": (
        Shape(route=True, failure_action="rollback"),
        Deploy(),
        Deploy("crashes", rename=True),
    ),
    "rollback-skips-old-one-shot": (
        Shape(migration="one-shot", waits=False),
        Deploy(),
        Deploy(),
        Deploy(),
        RollBackStack(to=1),
        DeployWorker(),
        Deploy(),
    ),
    "atomic-skips-old-migration": (
        Shape(migration="one-shot", failure_action="rollback"),
        Deploy(),
        Deploy(migration="fails", atomic=True),
        Deploy(atomic=True),
    ),
    "atomic-without-a-client": (
        Shape(migration="job", schedule=True),
        Deploy(),
        Deploy("crashes", atomic=True, unattended=True),
        RunJob(),
    ),
    "atomic-misses-its-deadline": (Shape(), Deploy(), Deploy("unplaceable", atomic=True)),
    "atomic-canary-has-no-deadline": (Shape(canary=True), Deploy(), Deploy(atomic=True, unattended=True), Promote()),
    "atomic-brings-back-stopped-service": (
        Shape(replicas=1, volume=True),
        Deploy(),
        Deploy("crashes", rename=True, atomic=True),
    ),
    "rollback-takes-back-retiring-service": (
        Shape(failure_action="rollback"),
        Deploy(),
        Deploy("crashes", rename=True),
        DeployWorker(),
        LoseNode(0),
        RollBackStack(),
    ),
    "renamed-service-hands-over-its-volume": (
        Shape(replicas=1, volume=True),
        Deploy(),
        Deploy(rename=True),
        RollBackStack(),
    ),
    "port-changes-before-tasks": (Shape(port=True), Deploy(), Deploy("crashes", new_port=True)),
    "renamed-service-cannot-have-the-port": (Shape(port=True), Deploy(), Deploy(rename=True, new_port=True)),
    "renamed-service-fails-requests": (Shape(route=True), Deploy(), Deploy("answers 500", rename=True, atomic=True)),
    "sidecar-bypasses-canary": (Shape(canary=True, pod=True), Deploy(), Deploy()),
    "unplaced-replica-blocks-update": (Shape(replicas=4, one_per_node=True, order="stop-first"), Deploy(), Deploy()),
    "deploy-and-history-disagree": (Shape(migration="one-shot", waits=False), Deploy(), Deploy(migration="fails late")),
    "rollback-forgets-a-setting": (Shape(port=True), Deploy(), Deploy(), ToggleProxyProtocol(), RollBackStack()),
    "rollback-revives-old-secret": (Shape(secret=True), Deploy(), Deploy(), RotateSecret(), RollBackStack(to=1)),
    "scheduled-run-never-starts": (Shape(schedule=True), Deploy(), LoseNode(2, hurry=True), RunJob()),
    "early-crash-takes-all-replicas": (Shape(health_check=False), Deploy(), Deploy("crashes late")),
    "deploy-resumes-paused-update": (Shape(replicas=3), Deploy(), Deploy(hurry=True), Pause(), DeployWorker()),
    "failing-requests-fail-no-release": (Shape(route=True, failure_action="rollback"), Deploy(), Deploy("answers 500")),
    "failing-canary-stays-green": (Shape(route=True, canary=True), Deploy(), Deploy("answers 500")),
    "all-requests-fail-all-is-well": (Shape(route=True), Deploy("answers 500")),
    "volume-move-splits-pod": (
        Shape(replicas=1, order="stop-first", volume=True, pod=True),
        Deploy(),
        MoveVolume(2, "logs"),
    ),
    "scaling-splits-volume": (Shape(replicas=1, volume=True), Deploy(), Scale(2)),
    "autoscaling-splits-volume": (Shape(replicas=1, route=True, autoscale=True, volume=True), Deploy(), Visit(100)),
    "drain-strands-idle-service": (
        Shape(replicas=1, route=True, idle=True, volume=True),
        Deploy(),
        FallAsleep(),
        Drain(0),
    ),
    "global-service-without-a-node-succeeds": (
        Shape(replicas="global", failure_action="rollback"),
        Deploy(),
        Deploy("unplaceable"),
    ),
    "service-rollback-splits-pod": (Shape(pod=True), Deploy(), Deploy(), RollBackService()),
    "unplaceable-pod-stops-serving": (Shape(replicas=1, pod=True), Deploy(), Scale(4), Deploy("unplaceable")),
    "new-service-is-not-monitored": (Shape(), Deploy("crashes late")),
    "waiting-service-stops-scheduled-job": (
        Shape(migration="job", schedule=True),
        Deploy(),
        Deploy(migration="fails"),
        RunJob(),
    ),
    "idle-service-wakes-as-the-candidate": (Shape(route=True, idle=True), Deploy(), FallAsleep(), Deploy("crashes")),
    "unplaceable-candidate-stops-healing": (Shape(replicas=1), Deploy(), Deploy("unplaceable"), LoseNode(0)),
    "new-leader-accepts-failing-requests": (
        Shape(route=True, failure_action="rollback"),
        Deploy(),
        Deploy("answers 500", hurry=True),
        ChangeLeader(),
    ),
}
