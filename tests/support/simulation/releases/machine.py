"""Draws a stack, and then operations that apply to it."""

from dataclasses import replace
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from support.simulation.releases import operations as ops
from support.simulation.releases.player import Player
from support.simulation.releases.stacks import Shape


def one_in(count: int) -> st.SearchStrategy[bool]:
    return st.sampled_from([False] * (count - 1) + [True])


@st.composite
def shapes(draw: st.DrawFn) -> Shape:
    """Draws a stack that the cluster accepts."""
    pod, volume, route = draw(one_in(5)), draw(one_in(5)), not draw(one_in(3))
    replicas: Any = 1 if volume else draw(st.sampled_from([2, 1, 3, "global"]))
    is_replicated = replicas != "global"
    idle = route and is_replicated and draw(one_in(3))
    migration: Any = draw(st.sampled_from(["", "", "", "", "job", "one-shot"]))
    standby = volume and draw(one_in(2))
    shape = Shape(
        replicas=replicas,
        one_per_node=is_replicated and draw(one_in(6)),
        order="stop-first" if pod and volume else draw(st.sampled_from(["start-first", "stop-first"])),
        failure_action=draw(st.sampled_from(["pause", "rollback", "pause", "rollback", "continue"])),
        health_check=not draw(one_in(3)),
        long_monitor=not draw(one_in(3)),
        route=route,
        protected=route and replicas != 3,
        port=not idle and draw(one_in(2)),
        canary=is_replicated and not volume and draw(one_in(3)),
        autoscale=route and is_replicated and draw(one_in(5)),
        idle=idle,
        volume=volume,
        standby=standby,
        failover=standby and draw(one_in(2)),
        secret=draw(one_in(4)),
        pod=pod,
        migration=migration,
        waits=not (migration and draw(one_in(4))),
        schedule=draw(one_in(4)),
    )
    if not draw(one_in(3)):
        return shape
    if not route:  # These two would otherwise seldom be the only reason for which a site qualifies.
        port, schedule = draw(st.sampled_from([(True, False), (False, True)] * 2 + [(True, True), (False, False)]))
        shape = replace(shape, port=port, schedule=schedule)
    return with_defaults(shape)


def with_defaults(shape: Shape) -> Shape:
    """Returns a shape whose file has no order and no failure action, with those that the guide promises for it."""
    takes_traffic = shape.route or shape.port or shape.schedule  # The scheduled job has the site in its `depends_on`.
    if shape.volume or not takes_traffic:
        return replace(shape, uses_defaults=True, order="stop-first", failure_action="pause")
    # Without a route, a new site qualifies only once it has been seen to listen, and succeeds as soon as it is healthy.
    # The oracle expects `rollback` throughout, so the file asks for the monitoring that comes with it.
    long_monitor = shape.long_monitor or (shape.health_check and not shape.route)
    return replace(shape, uses_defaults=True, order="start-first", failure_action="rollback", long_monitor=long_monitor)


@st.composite
def deploys(draw: st.DrawFn, shape: Shape) -> ops.Deploy:
    """Draws a release with at most one fault."""
    choices = [ops.Deploy()] * 5 + [ops.Deploy("crashes")] * 2
    choices += [ops.Deploy("crashes late"), ops.Deploy("unplaceable"), ops.Deploy("answers 500")]
    if shape.migration:
        choices += [ops.Deploy(migration="fails"), ops.Deploy(migration="fails late")] * 2
    deploy, hurry = draw(st.sampled_from(choices)), draw(one_in(5))
    atomic = not hurry and draw(one_in(6))
    deploy = replace(deploy, unattended=atomic and draw(one_in(2)))
    return replace(deploy, rename=draw(one_in(8)), new_port=draw(one_in(5)), atomic=atomic, hurry=hurry)


def other_operations(shape: Shape) -> list[ops.Operation]:
    """Returns what else can happen to a stack. An entry that is repeated is drawn more often."""
    choices = [ops.RollBackStack(), ops.RollBackService(), ops.FollowAdvice()] * 3
    choices += [ops.RollBackStack(to=1), ops.DeployWorker(), ops.Pause(), ops.Resume(), ops.Wait(60), ops.Wait(660)]
    choices += [ops.Drain(0), ops.Drain(1), ops.LoseNode(0), ops.LoseNode(1), ops.LoseNode(1, hurry=True)]
    choices += [ops.RestoreNodes(), ops.Rebalance(), ops.ChangeLeader(), ops.ChangeLeader(hurry=True)]
    choices += [ops.Maintain(each) for each in (None, ops.Deploy(), ops.RollBackStack(), ops.ChangeLeader())]
    choices += [ops.Maintain(ops.Deploy(), only_site=True)]
    choices += [ops.Maintain(ops.Deploy(program)) for program in ("crashes", "unplaceable")]
    during_partition = (None, ops.ChangeLeader(), ops.FailOver(), ops.Deploy(hurry=True))
    by_feature = [
        (shape.replicas != "global", [ops.Scale(0), ops.Scale(1), ops.Scale(4)]),
        (shape.canary, [ops.Promote()] * 6),
        (shape.idle, [ops.FallAsleep()] * 8),
        (shape.autoscale, [ops.Visit(100), ops.Visit()] * 2),
        (shape.volume, [ops.MoveVolume(0), ops.MoveVolume(2)] * 3),
        (shape.volume and shape.pod, [ops.MoveVolume(2, "logs")] * 6),
        (shape.volume, [ops.RemoveNode(0), ops.RemoveNode(2), ops.GiveUpVolumes()] * 4),
        (shape.standby, [ops.FailOver(), ops.FailOver(outage=True), ops.RestoreNodes()] * 8),
        (shape.standby, [ops.Partition(seconds, each) for seconds in (20, 120) for each in during_partition] * 3),
        (shape.secret, [ops.RotateSecret()] * 5),
        (shape.port, [ops.ToggleProxyProtocol()] * 2),
        (shape.schedule, [ops.RunJob()] * 8),
    ]
    for has_feature, operations in by_feature:
        if has_feature:
            choices += operations
    return choices


class Releases(RuleBasedStateMachine):
    """Any violation of an invariant fails the test."""

    player: Player | None = None

    @initialize(shape=shapes(), first=st.sampled_from([ops.Deploy()] * 9 + [ops.Deploy("crashes")]))
    def create(self, shape: Shape, first: ops.Deploy) -> None:
        self.shape, self.player = shape, Player(shape)
        self._do(first)

    # There is one rule, because Hypothesis gives rules no weights, and most sequences need several deploys.
    @rule(data=st.data(), is_deploy=st.sampled_from([True, True, False, False, False]))
    def operate(self, data: st.DataObject, *, is_deploy: bool) -> None:
        operation = data.draw(deploys(self.shape) if is_deploy else st.sampled_from(other_operations(self.shape)))
        self._do(operation)
        if is_deploy and operation.hurry and data.draw(one_in(3)):
            self._do(ops.Pause())

    def _do(self, operation: ops.Operation) -> None:
        if self.player is not None:
            self.player.do(operation)

    def teardown(self) -> None:
        if self.player is not None:
            self.player.close()
