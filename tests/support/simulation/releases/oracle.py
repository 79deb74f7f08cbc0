"""The invariants of releases.

They use what the user did and was told, and what the nodes run and serve. They read no stored service, and import no
rule from the product. Each yields the symptoms that it finds.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from support.simulation.releases import operations as ops
from support.simulation.releases.nodes import Process
from support.simulation.releases.stacks import File, Shape
from support.simulation.releases.world import View, World


@dataclass(frozen=True)
class Step:
    """An operation that has run. For `FollowAdvice`, it is the advised one, and for others the inner one."""

    operation: ops.Operation
    result: ops.Result
    #: The user's file afterwards.
    file: File
    #: What was there just before the operation.
    before: View

    def did(self, *kinds: type[ops.Operation]) -> bool:
        return isinstance(self.operation, kinds) and self.result.status != "refused"


@dataclass
class Story:
    """A sequence so far."""

    world: World
    steps: list[Step] = field(default_factory=list)
    #: The last two settled states, and the steps and the programs that were started between them.
    before: View = field(default_factory=View)
    now: View = field(default_factory=View)
    recent: list[Step] = field(default_factory=list)
    started: list[Process] = field(default_factory=list)

    @property
    def shape(self) -> Shape:
        return self.world.shape

    @property
    def last(self) -> Step:
        return self.steps[-1]

    def did(self, *kinds: type[ops.Operation]) -> bool:
        return any(step.did(*kinds) for step in self.steps)

    def just_did(self, *kinds: type[ops.Operation]) -> bool:
        return any(step.did(*kinds) for step in self.recent)

    @property
    def routes_and_ports(self) -> set[str]:
        offered = {"name": True, "route": self.shape.route, "port": self.shape.port}
        return {name for name in offered if offered[name]}

    @property
    def counts(self) -> set[int]:
        """The numbers of replicas that the user can expect. A deploy sets the file's, and a rollback may."""
        if self.shape.replicas == "global":
            return {len(self.world.usable_nodes)}
        counts = {self.shape.replicas}
        scaled = set(counts)
        for step in self.steps:
            if isinstance(step.operation, ops.Scale) and step.did(ops.Scale):
                counts = {step.operation.replicas}
                scaled |= counts
            elif step.result.restored:
                counts = set(scaled)
            elif step.result.stack_release:
                counts = set(scaled) if self.shape.autoscale else {self.shape.replicas}
        return counts.union(range(self.shape.replicas, 5)) if self.shape.autoscale else counts

    @property
    def may_be_down(self) -> bool:
        """Whether the user has scaled the site to zero, or no node can run it."""
        return 0 in self.counts or not self.world.usable_nodes

    @property
    def bad_programs(self) -> set[str]:
        """The faulty programs of the site that have run since the last settled state."""
        sites = [each for each in (*self.before.processes, *self.started) if each.role == "site"]
        return {each.program for each in sites} - {"good"}

    def tolerates(self, file: File) -> bool:
        """Returns whether a file may succeed although its program is faulty."""
        if self.shape.failure_action == "continue":
            return file.program != "good"
        # The others concern only a service that replaces no working revision of its own.
        if self._has_served(file):
            return False
        # As in Swarm, a global service may have no node. `keeps_serving` checks that this ends nothing that served.
        has_no_slots = self.shape.replicas == "global" and file.program == "unplaceable"
        health_is_enough = self.shape.health_check and not self.shape.long_monitor
        return has_no_slots or (
            file.program == "crashes late" and health_is_enough and self.shape.failure_action == "pause"
        )

    def _has_served(self, file: File) -> bool:
        """Returns whether a file's site had worked under the same name before the file was first deployed."""
        first = next((step for step in self.steps if step.file.release == file.release), self.last)
        has_succeeded = "succeeded" in first.before.history.values()
        return has_succeeded and any(each.service == f"shop_{file.name}" for each in first.before.good_sites)

    def _kept_count(self, file: File) -> int:
        """Returns the count to which the user has scaled a file's site, or 0 if a deploy has set another since.

        A rollback keeps that count, and so does a deploy if the site is autoscaled.
        """
        count = 0
        for step in (each for each in self.steps if each.file.name == file.name):
            if isinstance(step.operation, ops.Scale) and step.did(ops.Scale):
                count = step.operation.replicas
            elif step.result.stack_release and not (step.result.restored or self.shape.autoscale):
                count = 0
        return count

    def runs(self, file: File) -> bool:
        """Returns whether the site runs, and all its tasks are those of a file."""
        sites = self.now.of("site")
        is_under_load = self.shape.autoscale and self.world.requests_per_s > ops.Visit().requests_per_s
        wanted = max(self.counts) if is_under_load else max(min(self.counts), self._kept_count(file))
        if self.shape.one_per_node and wanted > len(self.world.usable_nodes):
            # The release cannot succeed without all its replicas, so a renamed site's predecessor stays.
            sites = [each for each in sites if each.service == f"shop_{file.name}"]
        left_out = {each.task_id for each in self.now.of("site") if each not in sites}
        found = {(each.service, each.release, each.password) for each in sites}
        sidecars = {each.release for each in self.now.of("sidecar") if each.target_id not in left_out}
        return found == {(f"shop_{file.name}", file.release, file.password)} and sidecars <= {file.release}


def _has_given_way(story: Story) -> bool:
    """Returns whether the file or the user let a faulty program take the last slot, with nothing to take it back."""
    shape, programs = story.shape, story.bad_programs
    if not programs:
        return False
    if shape.failure_action == "continue" or story.just_did(ops.Promote, ops.Resume):
        return True
    if "answers 500" in programs:
        is_noticed = shape.route and not story.just_did(ops.FallAsleep, ops.RollBackStack, ops.RollBackService)
        return not is_noticed or shape.failure_action == "pause" or story.just_did(ops.Pause)
    if shape.failure_action == "rollback" and not story.did(ops.Pause):
        return False
    if shape.health_check and "crashes late" in programs:
        return True  # it was healthy in every slot before it first crashed
    # Two writers of a volume overlap only until the new one runs, which without a health check is at once.
    stops_first = shape.order == "stop-first" or shape.one_per_node or (shape.volume and not shape.health_check)
    return stops_first and min(len(story.before.good_sites), *story.counts) <= 1


def _has_nowhere_to_run(story: Story) -> bool:
    """Returns whether the site has stopped for a release without a node, and has no stable revision to protect."""
    stops_first = story.shape.replicas == "global" or story.shape.order == "stop-first"
    if stops_first and story.shape.failure_action == "continue" and story.last.file.program == "unplaceable":
        return True  # the file asks the update to continue after each deadline
    is_unplaceable = any(step.file.program == "unplaceable" for step in story.recent)
    return stops_first and is_unplaceable and "succeeded" not in story.before.history.values()


def _has_nothing_to_start(story: Story) -> bool:
    """Returns whether the user has stopped a site that has no release to go back to, and has started a faulty one."""
    has_failed_start = any(
        step.result.text.endswith("start: failed") and not step.file.is_good for step in story.recent
    )
    # An earlier release does not start automatically on data that a later one has written.
    has_newer_run = any(each.role == "site" and each.release < story.last.file.release for each in story.started)
    was_interrupted = story.did(ops.Pause) or (has_newer_run and any(step.operation.hurry for step in story.recent))
    has_newer_data = story.shape.volume and story.shape.order == "stop-first" and was_interrupted
    return has_failed_start and (has_newer_data or "succeeded" not in story.now.history.values())


def _has_stopped_for_new_service(story: Story) -> bool:
    """Returns whether a faulty release has renamed a site that holds a volume, and has said that it stops first."""
    was_told = any("stops first" in step.result.text for step in story.recent)
    return story.shape.volume and was_told and not story.last.file.is_good


def keeps_serving(story: Story) -> Iterator[str]:
    """What answered before an operation still answers once things have settled."""
    lost = story.before.answering - story.now.answering
    excuses = (_has_given_way, _has_stopped_for_new_service, _has_nowhere_to_run, _has_nothing_to_start)
    is_excused = any(excuse(story) for excuse in excuses)
    if lost and story.now.good_sites:
        yield f"the {min(lost)} is dead beside good tasks"
    elif lost and not (story.may_be_down or is_excused):
        yield "the site is down"
    is_stranded = not story.world.usable_nodes and all(node.connected for node in story.world.nodes)
    if lost and is_stranded and story.just_did(ops.Drain):
        yield "a drain has cut the site off from its data"
    targets = {each.target_id for each in story.now.of("sidecar")}
    if story.shape.pod and any(each.task_id not in targets for each in story.now.good_sites):
        yield "a pod lacks its sidecar"
    if story.last.did(ops.RunJob) and story.before.answering and story.now.answering:
        runs = sum(each.role == "report" for each in story.started)
        if runs != 1:
            yield f"the scheduled job ran {runs} times"


def stays_protected(story: Story) -> Iterator[str]:
    """The access rules of the last deploy hold, whatever became of its release. Only a rollback may add others."""
    declared = story.world.declared.allowed
    has_just_opened = story.last.did(ops.Deploy) and story.last.result.status == "done" and story.last.file.is_good
    if story.shape.protected and (declared or has_just_opened) and story.now.allowed - {declared}:
        yield f"the route allows {sorted(story.now.allowed)} instead of {declared}"


def success_means_done(story: Story) -> Iterator[str]:
    """After exit status 0, the tasks, ports and routes are those that were asked for."""
    step, now, file = story.last, story.now, story.last.file
    if step.result.status != "done" or file.is_mixed or story.tolerates(file) or story.may_be_down:
        return
    releases = [each.release for each in now.of("site")]
    has_extra_canary = story.shape.canary and 1 in story.counts and len(releases) == len(set(releases)) == 2
    if step.did(ops.Scale) and not (story.bad_programs or has_extra_canary) and len(releases) not in story.counts:
        yield "the number of tasks is wrong"
    if not step.result.stack_release and not step.did(ops.Promote):
        return
    if file.program not in ("good", "answers 500"):
        yield "a program that cannot run has succeeded"
    elif not story.runs(file):
        yield "other tasks run"
    elif len(now.of("site")) not in story.counts:
        yield "the number of tasks is wrong"
    elif now.misdirected or (file.program == "good" and now.answering != story.routes_and_ports):
        yield "a route or port does not lead to the tasks"
    if now.proxy_protocol != file.proxy_protocol or {each.release for each in now.of("worker")} != {file.worker} - {0}:
        yield "a change is missing"
    if step.result.stack_release and story.shape.migration and story.world.facts.schema < file.release:
        yield "the migration has not run"


def goes_as_far_as_asked(story: Story) -> Iterator[str]:
    """A good release reaches every task, except that a canary or a manual pause blocks it."""
    step, now = story.last, story.now
    is_unhindered = len(story.recent) == 1 and not (story.may_be_down or step.result.restored or story.shape.canary)
    if step.did(ops.Deploy) and step.file.is_good and is_unhindered and not story.runs(step.file):
        yield "a good release is stuck"
    if step.did(ops.Deploy) and step.result.status == "canary":
        for role in ("site", "sidecar"):
            if sum(each.release == step.file.release for each in now.of(role)) > 1:
                yield f"the {role} has passed the canary"
    if step.did(ops.DeployWorker) and len(story.recent) == 1 and story.steps[-2].did(ops.Pause):
        releases = {each.release for each in story.before.good_sites}
        if len(releases) > 1 and not story.did(ops.Scale) and story.runs(step.file):
            yield "a paused update continued"


def statuses_agree(story: Story) -> Iterator[str]:
    """Exit status, history and status agree with each other, and with what the programs did."""
    result, now = story.last.result, story.now
    status = now.history.get(result.stack_release)
    if status and result.status == "done" and status != "succeeded":
        yield f"exit status 0, but the history says {status}"
    # A command that changes nothing reports how the stack is now, and cannot undo an earlier success.
    had_succeeded = story.last.before.history.get(result.stack_release) == "succeeded"
    lacks_replicas = len(now.good_sites) < min(story.counts)
    has_failed = result.status in ("failed", "timed out") and len(story.recent) == 1
    if status == "succeeded" and has_failed and not (had_succeeded and lacks_replicas):
        yield "the command failed, but the history says succeeded"
    is_scaled_to_zero = 0 in story.counts and not now.of("site")  # its requests do fail
    is_critical = any(each.severity.name == "CRITICAL" and each.name == story.world.site for each in now.problems)
    if status and result.status == "done" and story.last.file.is_good and is_critical and not is_scaled_to_zero:
        yield "exit status 0, but the status is critical"
    for number, file in story.world.files.items():
        cannot_work = file.migration != "completes" or file.program not in ("good", "answers 500")
        was_tried = not story.did(ops.Scale) and not story.tolerates(file)
        if cannot_work and was_tried and not file.is_mixed and now.history.get(number) == "succeeded":
            yield "a release that cannot work is recorded as succeeded"


def all_is_well_is_true(story: Story) -> Iterator[str]:
    """If the status has no problem, the site serves or is meant not to."""
    if story.now.problems or 0 in story.counts:
        return
    if any(each.program == "answers 500" for each in story.now.of("site")):
        if story.shape.route:  # nothing else sees the answers
            yield "requests fail"
    elif story.now.answering != story.routes_and_ports:
        yield "the site is down"


def rollback_restores(story: Story) -> Iterator[str]:
    """After a rollback, the last release that succeeded serves. A refused one changes nothing."""
    step, releases = story.last, story.world.files
    is_refused = isinstance(step.operation, ops.RollBackStack | ops.RollBackService) and step.result.status == "refused"
    if is_refused and step.before.history.keys() != story.now.history.keys():
        yield "a refused rollback has made a release"
    if story.may_be_down:
        return
    if step.result.restored and step.file.is_good and not story.runs(step.file):
        yield "the restored release does not run"
    migrations = {each.release for each in story.started if each.role == "migration"}
    if step.result.restored and step.file.release in migrations and len(story.recent) == 1:
        yield "the earlier migration ran again"
    is_announced = re.search(r"password.*(earlier|older)|(earlier|older).*password", step.result.text)
    if step.did(ops.RollBackStack) and step.file.password < story.steps[-2].file.password and not is_announced:
        yield "an older secret returned unannounced"
    # Which release is "the last" is only beyond dispute for the first rollback.
    if any(each.result.restored or each.did(ops.RollBackService, ops.Scale) for each in story.steps[:-1]):
        return
    succeeded = [releases[number] for number, status in sorted(step.before.history.items()) if status == "succeeded"]
    if step.did(ops.RollBackStack) and step.operation == ops.RollBackStack():
        earlier = [file for file in succeeded if file != story.steps[-2].file]
        if earlier[-1:] != [step.file]:
            yield "another release was chosen"
    if step.did(ops.RollBackService) and not story.did(ops.RotateSecret, ops.ToggleProxyProtocol):
        earlier = [file for file in succeeded if file.release != step.file.release]
        if not earlier or not earlier[-1].is_good:
            return
        # The site may have succeeded in a later release of the stack, which failed for another reason.
        allowed = [{release} for release in range(earlier[-1].release, step.file.release)]
        running = {each.task_id: each.release for each in story.now.of("site")}
        # After a manual rollback, the predecessor of a renamed site stays until the next deploy.
        own = {each.release for each in story.now.of("site") if each.service == story.world.site}
        if (own or set(running.values())) not in allowed:
            yield "the service's last release does not run"
        elif any(each.release != running.get(each.target_id) for each in story.now.of("sidecar")):
            yield "the sidecar has not returned"


def advice_helps(story: Story) -> Iterator[str]:
    """The command that the status advises is accepted, and ends the problem."""
    result = story.last.result
    if result.problem and result.status == "refused":
        yield "it was refused"
    elif any(each.key == result.problem for each in story.now.problems):
        is_next_problem = story.last.did(ops.Resume) and any(
            "paused by" in each.cause for each in story.last.before.problems
        )
        # A faulty program that was allowed to succeed is what a rollback returns to.
        tolerated = {file.release for file in story.world.files.values() if story.tolerates(file)}
        has_returned_to_fault = story.last.did(ops.RollBackService) and any(
            each.program == "crashes late" and each.release in tolerated - {story.last.file.release}
            for each in story.started
        )
        if not (is_next_problem or has_returned_to_fault or story.may_be_down):
            yield "the problem remains"


def data_stays(story: Story) -> Iterator[str]:
    """No task starts on an empty or outdated copy of data, unless the user was warned or has given it up."""
    yield from story.world.facts.broken
    listed = {each.name for each in story.now.problems}
    for node in story.world.nodes:
        if node.node_id not in story.world.removed and node.diverged - listed:
            yield "the status does not list a diverged copy"
    if story.world.facts.stale_starts:
        yield "a task started without the data"
    for volume in story.world.facts.split:
        if not any(f"separate copies of volume {volume}" in step.result.text for step in story.steps):
            yield "a replica got a separate copy without a warning"
    if story.world.lost - listed:
        yield "the status does not list lost data"


INVARIANTS = (
    stays_protected,
    data_stays,
    rollback_restores,
    keeps_serving,
    success_means_done,
    goes_as_far_as_asked,
    statuses_agree,
    all_is_well_is_true,
    advice_helps,
)
