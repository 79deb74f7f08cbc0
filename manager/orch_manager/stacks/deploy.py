"""Computes the changes of a stack deploy from the current state, the desired stack and the image digests.

The code has no side effects. Both apply and plan use it, so a plan always matches the deploy.
"""

from functools import cached_property, partial

from orch_manager.admission.access_rules import admit_access_rules
from orch_manager.admission.permissions import TeamPermissions
from orch_manager.admission.ports import check_stable_host_ports
from orch_manager.admission.privileges import describe_grants
from orch_manager.admission.routes import RequestContext
from orch_manager.admission.services import ServiceWrite, admit_services, completed_spec, normalized_to_stored
from orch_manager.admission.volume_policies import check_policies
from orch_manager.clock import IdSource
from orch_manager.control_loops.orchestrator import jobs
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.releases.changes import with_new_run, with_new_spec
from orch_manager.releases.completed_work import NOT_RUN, completed_in_history, may_complete, runs_once, skip_run
from orch_manager.releases.dependencies import restarts_with, start_waiting
from orch_manager.releases.kept_access_rules import kept_access_rule_warnings
from orch_manager.releases.migrations import migrations_using, running_migrations, wait_for_migrations
from orch_manager.releases.pauses import with_update_resumed
from orch_manager.releases.pod_revisions import Member, number_pods
from orch_manager.releases.rollback import note_restored_release
from orch_manager.releases.routes_and_ports import move_routes_and_ports
from orch_manager.releases.service_phases import retry_if_unwell
from orch_manager.stacks.anonymous_volumes import (
    anonymous_paths,
    anonymous_volume_warnings,
    compose_difference,
    misplaced_volume_warnings,
    reclaimed_copies,
    renewed_copies,
)
from orch_manager.stacks.changes import field_changes, route_changes
from orch_manager.stacks.dry_run import service_context
from orch_manager.stacks.finished_services import note_exit_differences
from orch_manager.stacks.images import Pin, ResolvedImages, apply_pins, pins_of
from orch_manager.stacks.kept_secrets import kept_variable_warnings, older_secret_warnings
from orch_manager.stacks.manual_changes import review_deploy
from orch_manager.stacks.parts import Deployment, StackParts
from orch_manager.stacks.pruned_services import prune_services
from orch_manager.stacks.release_record import current_stack, is_retry, write_stack
from orch_manager.stacks.route_ports import set_route_ports
from orch_manager.stacks.sources import running_services, unaffected_spec
from orch_manager.stacks.specs import in_dependency_order
from orch_manager.stacks.undeclared_services import is_pruned, kept_warning, undeclared_services
from orch_manager.stacks.update_defaults import infer_update_settings
from orch_manager.stacks.volume_warnings import refuse_two_writers
from orch_manager.state.image_platforms import with_platforms_of
from orch_manager.state.owners import owner_by_name
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.anonymous import as_given_up, keeps_anonymous_volumes
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.services import effects
from orch_model.services.default_restart import let_finish
from orch_model.services.modes import is_job, is_scheduled, is_stopped
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import has_same_services, is_leaving, is_paused_by_failure, is_successful
from orch_model.services.revisions import has_fallback, is_waiting
from orch_model.services.rollouts import forget_update, has_paused_update, is_undecided, was_rolled_back
from orch_model.services.update_defaults import KEYS as UPDATE_KEYS
from orch_model.services.update_defaults import as_written
from orch_proto.control_pb2 import ApplyStackRequest, ChangeKind, FieldChange
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_SUCCEEDED,
    Network,
    Node,
    Rollout,
    RolloutUpdate,
    Secret,
    Service,
    Stack,
    StackRelease,
    Task,
)
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition


class DeploymentPlanner:
    """Computes which objects one deploy or rollback of a stack must create, update and delete.

    Args:
        reader: the cluster state; a transaction if the result will be applied.
        request: the desired stack, already validated.
        images: the pinned images, and their volumes.
        ids: generates object IDs.
        now_ms: the Unix time recorded in releases and update statuses.
        restored: for a rollback, the release whose spec the request has. Its images, secrets and configs are reused.
    """

    def __init__(
        self,
        reader: StoreReader,
        request: ApplyStackRequest,
        images: ResolvedImages,
        *,
        ids: IdSource,
        now_ms: int,
        restored: StackRelease | None = None,
    ) -> None:
        self._reader = reader
        self._request = request
        self._spec = request.spec
        self._pins = images.pins
        self._image_volumes = images.volumes
        self._nodes = {node.id: node for node in reader.all(Node)}
        self._volume_names = {volume.annotations.name for volume in request.spec.volumes}
        self._ids = ids
        self._now_ms = now_ms
        self._restored = restored
        self._what = f"cannot {'roll back' if restored else 'deploy'} stack {self._spec.name}"
        #: Services that are written although their spec stays the same, such as for a new run or a resumed update.
        self._same_spec_updates: list[Service] = []
        #: Services whose image's platforms have only now become known. They are written even if nothing else changes.
        self._informed: list[Service] = []
        #: Names of the services that get new tasks.
        self._replaced: set[str] = set()
        self._stack = current_stack(reader, request, self._what)
        self._is_retry = is_retry(self._stack, request)
        self._team = owner_by_name(reader, Stack, self._spec.name)
        self._result = Deployment(self._stack.id if self._stack else ids.new(), 0, self._team)
        self._undeclared = undeclared_services(reader, self._result.stack_id, request, is_rollback=bool(restored))
        self._pruned = [service for service in self._undeclared if is_pruned(service, request)]
        #: For an edit, the specs that the services run, by name. The services keep their images and content.
        self._running = running_services(reader, self._stack) if self._stack and request.HasField("edit") else {}
        self._parts = StackParts(
            reader, request.spec, self._result, ids=ids, restored=restored, running=self._running, what=self._what
        )

    def compute(self) -> Deployment:
        """Returns the `Deployment`: the writes, planned changes and warnings of this deploy. Nothing is stored.

        Raises:
            FailedPrecondition: the stack is being removed, or a resource that it needs is missing or in use.
            OutOfDate: the stack is no longer at the release in the request.
            AlreadyExists: a name belongs to an object outside the stack.
            NotFound: an external object does not exist.
        """
        self._parts.deploy()
        if self._restored is not None:
            self._result.warnings += older_secret_warnings(self._reader, self._result.stack_id, self._restored)
            self._warn_of_kept_settings(self._restored)
        writes = [self._service_write(spec) for spec in in_dependency_order(self._spec.services)]
        self._result.warnings += admit_services(
            self._reader, writes, self._what, self._context(), self._parts.new_networks
        )
        # These are checked after the services, because an error about the services usually covers the whole stack.
        parts = (*self._spec.networks, *self._spec.secrets, *self._spec.configs, *self._spec.volumes)
        TeamPermissions(self._reader, self._team).check(parts, self._what)
        if not self._team:
            changes = [(write.spec, write.current) for write in writes]
            self._result.grants += describe_grants(self._reader, changes, self._parts.new_networks)
        self._deploy_services(writes)
        note_exit_differences(self._result, writes, self._request)
        self._handle_undeclared()
        check_policies(self._reader, (*self._result.creates, *self._result.updates), self._what)
        write_stack(
            self._reader,
            self._stack,
            self._request,
            self._result,
            restored=self._restored,
            now_ms=self._now_ms,
            what=self._what,
        )
        # These updates are added after the stack is written, because they must not cause a new release.
        self._result.updates += [*self._same_spec_updates, *self._parts.confirmed_networks]
        if self._stack is not None:
            review_deploy(self._result, self._stack, self._request, self._now_ms)
        self._check_atomic_can_run()
        written = (*self._result.creates, *self._result.updates)
        check_stable_host_ports(self._reader, self._result.stack_id, written, self._what)
        self._result.updates += move_routes_and_ports(self._reader, self._result.stack_id, written, self._now_ms)
        self._admit_access_rules()
        for item in (*self._result.creates, *self._result.updates):
            if isinstance(item, Service) and is_job(item):
                item.deploy_request_id = self._request.request_id
        return self._result

    def _deploy_services(self, writes: list[ServiceWrite]) -> None:
        """Adds each admitted service, and the other members of its pod, to the deployment as new, changed or kept."""
        members = [Member(write.spec, write.current) for write in writes]
        members += number_pods(self._reader, members, self._context().pruned)
        unbuilt = self._request.images_to_build
        stop_first_reasons = infer_update_settings(self._reader, members, self._image_volumes, unbuilt)
        for member in members:
            if self._is_restored_work(member.spec, member.current) and not self._request.rollback.run_jobs:
                self._restore_as_completed(member.spec, member.current)
            else:
                self._service(member.spec, member.current)
            self._result.updates += reclaimed_copies(self._reader, self._request, member.spec)
            self._describe_anonymous_volumes(member.spec)
            name = member.spec.annotations.name
            may_be_rebuilt = member.current is not None and member.spec.task.container.image in unbuilt
            if (name in self._replaced or may_be_rebuilt) and name in stop_first_reasons:
                change = self._result.changes[-1]
                change.remark = change.remark or f"stop-first, because {stop_first_reasons[name]}"
        if self._restored is not None:
            for item in (*self._result.creates, *self._result.updates, *self._same_spec_updates):
                if isinstance(item, Service):
                    note_restored_release(item, has_succeeded=is_successful(self._restored))
        self._wait_for_migrations()
        if self._replaced:
            self._adopt_counts()
        written = {item.id for item in (*self._result.updates, *self._same_spec_updates)}
        self._same_spec_updates += [service for service in self._informed if service.id not in written]

    def _describe_anonymous_volumes(self, spec: ServiceSpec) -> None:
        paths = anonymous_paths(self._reader, self._request, spec, self._image_volumes)
        if paths:
            self._result.changes[-1].compose_differences.append(compose_difference(spec, paths))
        self._result.warnings += anonymous_volume_warnings(self._reader, self._request, spec, paths)
        self._result.warnings += misplaced_volume_warnings(self._spec, spec, self._image_volumes)

    def _wait_for_migrations(self) -> None:
        """Makes the written services wait for the migrations that are still running, and says so in the plan."""
        services = self._reader.find(Service, stack_id=self._result.stack_id)
        migrations = {service.id: service for service in running_migrations(self._reader, services)}
        undeclared = [service for service in self._undeclared if service.id in migrations]
        pruned = {name_of(service) for service in undeclared if is_pruned(service, self._request)}
        changes = {change.id: change for change in self._result.changes}
        for item in (*self._result.creates, *self._result.updates, *self._same_spec_updates):
            if not isinstance(item, Service):
                continue
            awaited = [each for each in undeclared if name_of(each) in pruned or self._may_be_renamed(each, item)]
            if item.id in migrations:
                awaited.append(migrations[item.id])
            if not self._request.force:
                using = migrations_using(self._reader, item, migrations.values())
                awaited += [each for each in using if each not in awaited]
            wait = wait_for_migrations(self._reader, item, awaited, self._now_ms, is_rollback=bool(self._restored))
            if wait and wait.service not in pruned:  # A pruned migration has its own line in the plan.
                change = changes[item.id]
                change.remark = "; ".join(filter(None, (change.remark, f"it {wait.message}")))

    def _may_be_renamed(self, migration: Service, written: Service) -> bool:
        """Returns whether `written` may be the new name of a migration that stays because the deploy does not prune."""
        stored = self._reader.get(Service, written.id)
        if stored is not None:
            return name_of(migration) in stored.rollout.wait.migrations
        is_in_file = name_of(migration) in self._request.inactive_services
        return not is_in_file and (is_job(written) or may_complete(written))

    def _admit_access_rules(self) -> None:
        declarers = [] if self._restored else [spec.annotations.name for spec in self._spec.services]
        written = (*self._result.updates, *self._result.creates)
        self._result.access_rules, warnings = admit_access_rules(
            self._reader, written, declarers, self._what, is_deploy=True
        )
        self._result.warnings += warnings

    def _warn_of_kept_settings(self, restored: StackRelease) -> None:
        for release in (self._stack or Stack()).history:
            if release.number == restored.number:
                self._result.warnings += kept_access_rule_warnings(release.spec.services, restored.spec.services)
                self._result.warnings += kept_variable_warnings(release, restored)

    def _check_atomic_can_run(self) -> None:
        """Refuses an atomic deploy that would roll out a stopped service, because it could only time out."""
        if not self._request.atomic_timeout_ms:
            return
        for item in (*self._result.creates, *self._result.updates):
            if isinstance(item, Service) and is_stopped(item) and is_undecided(item):
                why = f"{name_of(item)} is stopped, so an atomic deploy cannot tell whether it works"
                raise FailedPrecondition(
                    self._what, why, f"leave out --atomic, or run orch stack start {self._spec.name}"
                )

    def _adopt_counts(self) -> None:
        """Clears the `scaled` flag of the services whose replica count this deploy changes.

        The new counts then belong to this release, so rolling it back restores the earlier counts.
        """
        for item in self._result.updates:
            if isinstance(item, Service):
                stored = self._reader.get(Service, item.id)
                if stored and stored.spec.mode != item.spec.mode:
                    item.scaled = False

    def _context(self) -> RequestContext:
        secrets = {item.id: item for item in self._result.creates if isinstance(item, Secret)}
        pruned = set(map(name_of, self._pruned))
        return RequestContext(self._now_ms, self._team, self._restored is not None, self._spec.name, secrets, pruned)

    # ---- services ------------------------------------------------------------------------------------

    def _service_write(self, desired: ServiceSpec) -> ServiceWrite:
        name = desired.annotations.name
        desired = as_written(desired)  # The specs of a rollback have what was inferred for an earlier update.
        current: Service | None = self._parts.own(Service, name)
        if self._stack and current and self._is_unaffected(current):
            return ServiceWrite(unaffected_spec(self._reader, self._stack, current), current)
        find = partial(self._parts.find_declared, name)
        spec = completed_spec(self._reader, desired, current, find, defined_volumes=self._volume_names)
        if self._restored is not None:
            if current is not None and self._keeps_count(spec, current):
                spec.mode.CopyFrom(current.spec.mode)
                earlier = f"release {self._restored.number} had {_count(desired)}"
                self._result.warnings.append(f"service {name} stays scaled to {_count(spec)}; {earlier}")
        else:
            if name in self._request.may_finish:
                let_finish(spec, current.spec if current else None)
            apply_pins(self._pins_for(self._running.get(name, current.spec if current else None)), spec.task)
            set_route_ports(spec, current, self._pins, self._what)
        if current is not None:
            informed = with_platforms_of(current, spec.task)
            if informed is not current:
                self._informed.append(informed)
            current = informed
        spec = normalized_to_stored(spec, current)
        for key in UPDATE_KEYS:  # Here it matters whether the file spells out Swarm's default or leaves the key out.
            key.set(spec, key.get(desired))
        return ServiceWrite(spec, current, from_file=self._restored is None)

    def _is_unaffected(self, service: Service) -> bool:
        """Returns whether this deploy is an edit that leaves a service as it runs."""
        return name_of(service) in self._request.edit.unaffected_services and not is_leaving(service)

    def _pins_for(self, running: ServiceSpec | None) -> dict[str, Pin]:
        """Returns the image pins to apply to a service, by image reference.

        An existing service keeps the digests that it runs, unless the request asks to resolve all images again.
        """
        pins = dict(self._pins)
        if running and self._request.resolve_image in ("changed", "never"):
            for image, own in pins_of(running.task).items():
                # If the digest is the same, keep the new pin, which may also have platforms or ports.
                if image not in pins or pins[image].digest != own.digest:
                    pins[image] = own
        return pins

    def _keeps_count(self, restored: ServiceSpec, current: Service) -> bool:
        """Returns whether a rollback keeps a service's current replica count instead of restoring the old one.

        It does if the service was scaled outside any release, unless the rollback changes nothing but counts and
        labels. The counts of autoscaled services and sidecars are derived, so this does not apply to them.
        """
        is_derived = restored.HasField("autoscale") or sidecar_target(restored.task)
        if is_derived or not current.scaled:
            return False
        return current.spec.mode != restored.mode and self._changes_release

    @cached_property
    def _changes_release(self) -> bool:
        """Whether this is a rollback that changes more than the services' replica counts and labels."""
        return bool(self._stack and self._restored and not has_same_services(self._stack.current, self._restored))

    def _service(self, spec: ServiceSpec, current: Service | None) -> None:
        if current is None:
            self._create_service(spec)
            return
        spec.task.force_update = current.spec.task.force_update
        # A rollback gets here with completed work only if --run-jobs is set. A job then gets a new run, but a one-shot
        # task needs a restart.
        repeats_one_shot = self._is_restored_work(spec, current) and not is_job(current) and not self._is_retry
        renews = self._request.renew_anonymous_volumes and not self._is_retry
        renewed = renewed_copies(self._reader, spec) if renews else []
        self._result.updates += [as_given_up(self._reader, copy) for copy in renewed]
        if repeats_one_shot or renewed or restarts_with(spec.depends_on, self._replaced):
            spec.task.force_update += 1
        if current.is_pending_removal:
            self._take_back(current, spec)
        elif current.spec == spec:
            self._keep_service(current)
        else:
            self._change_service(current, spec)

    def _keep_service(self, current: Service) -> None:
        """Handles a service whose spec the deploy does not change.

        Even so, an idle job is run again, an update that a failure has paused is resumed, and a failing service is
        evaluated again.
        """
        if self._needs_new_run(current):
            edited = with_new_run(current, self._now_ms)
            self._same_spec_updates.append(edited)
            change = FieldChange(
                path="job run", old_value=str(current.spec_version), new_value=str(edited.spec_version)
            )
            self._result.note(ChangeKind.CHANGE_KIND_REPLACE, edited, [change])
        elif is_paused_by_failure(current):
            edited, change = with_update_resumed(current, self._now_ms)
            self._same_spec_updates.append(edited)
            self._result.note(ChangeKind.CHANGE_KIND_UPDATE, edited, [change])
        elif self._restored and was_rolled_back(current) and not has_paused_update(current):
            # The service has rolled itself back to the spec that is now restored, so that no longer counts as a
            # failure.
            edited = copy_of(current)
            edited.rollout.update.kind = RolloutUpdate.KIND_UPDATE
            self._review(edited)
            self._same_spec_updates.append(edited)
            self._result.note(ChangeKind.CHANGE_KIND_NONE, current)
        else:
            restarted = copy_of(current)
            if is_waiting(current):
                # Restart the wait, because this deploy may have changed the dependencies.
                start_waiting(restarted, self._now_ms)
            self._review(restarted)
            # `note_restored_release` must see such a service, to stop it from falling back to the abandoned revision.
            restores_new_revision = self._restored is not None and has_fallback(current)
            if restarted != current or restores_new_revision:
                self._same_spec_updates.append(restarted)
            self._result.note(ChangeKind.CHANGE_KIND_NONE, current)

    def _create_service(self, spec: ServiceSpec) -> Service:
        new = Service(
            id=self._ids.new(),
            spec=spec,
            spec_version=1,
            revision=1,
            rollout=Rollout(rolls_with_pod=bool(sidecar_target(spec.task))),
            stack_id=self._result.stack_id,
            team=self._team,
            stopped_since_unix_ms=self._inherited_stop_ms,
        )
        new.keeps_anonymous_volumes = keeps_anonymous_volumes(spec)
        start_waiting(new, self._now_ms)
        self._result.creates.append(new)
        self._result.note(ChangeKind.CHANGE_KIND_CREATE, new, route_changes(None, spec))
        if is_stopped(new):
            self._result.changes[-1].remark = "stopped"
        return new

    @cached_property
    def _inherited_stop_ms(self) -> int:
        """The `stopped_since_unix_ms` that the new services of this deploy inherit, or 0 if they should run.

        They are created stopped if the stack is stopped, or if the deploy prunes a stopped service, because a new
        service may be that service under another name.
        """
        since_ms = max((service.stopped_since_unix_ms for service in self._pruned), default=0)
        return since_ms or (self._stack or Stack()).stopped_since_unix_ms

    @cached_property
    def _one_shots(self) -> set[str]:
        return completed_in_history(self._stack, self._restored) if self._stack and self._restored else set()

    def _is_restored_work(self, spec: ServiceSpec, current: Service | None) -> bool:
        """Returns whether this deploy returns a job or a one-shot task to an earlier `spec`, which has already run."""
        if current is not None and self._is_unaffected(current):
            return runs_once(spec, current) and spec.task != current.spec.task
        return self._restored is not None and (runs_once(spec, current) or spec.annotations.name in self._one_shots)

    def _restore_as_completed(self, spec: ServiceSpec, current: Service | None) -> None:
        spec.task.force_update = (current or Service()).spec.task.force_update
        if current is None:
            skip_run(self._create_service(spec), self._now_ms)
        elif current.spec != spec or current.is_pending_removal:
            edited = with_new_spec(current, spec, self._now_ms, is_rollback=True)
            edited.is_pending_removal = False
            forget_update(edited)
            skip_run(edited, self._now_ms)
            self._result.updates.append(edited)
            fields = field_changes(current.spec, spec, self._network_names)
            for change in fields:
                change.restarts_tasks = False
            self._result.note(ChangeKind.CHANGE_KIND_UPDATE, edited, fields)
        else:
            edited = copy_of(current)
            forget_update(edited)
            # A rollback runs no job, but the abandoned release may have started a run with this same spec. That run may
            # finish if it has had no trouble (`evaluation.cause`). One that still waits, has crashed or has no node is
            # marked as completed, so that it gets no further task.
            is_working = is_undecided(current) and not (
                is_waiting(current) or is_stopped(current) or current.rollout.evaluation.cause
            )
            if current.rollout.phase != ROLLOUT_PHASE_SUCCEEDED and not is_working:
                skip_run(edited, self._now_ms)
            if edited != current:
                self._same_spec_updates.append(edited)
            self._result.note(ChangeKind.CHANGE_KIND_NONE, current)
        self._result.changes[-1].remark = NOT_RUN if self._restored else "not run again"

    def _take_back(self, pruned: Service, spec: ServiceSpec) -> None:
        service = copy_of(pruned)
        service.is_pending_removal = False
        if service.spec == spec:
            self._review(service)
            self._result.updates.append(service)
            self._result.note(ChangeKind.CHANGE_KIND_UPDATE, service)
        else:
            self._change_service(service, spec)
        self._result.changes[-1].remark = "no longer pending removal"

    def _change_service(self, current: Service, spec: ServiceSpec) -> None:
        edited = with_new_spec(
            current,
            spec,
            self._now_ms,
            is_rollback=self._restored is not None,
            has_predecessor=self._has_pending_removal,
        )
        if is_paused_by_failure(edited):
            edited, _ = with_update_resumed(edited, self._now_ms)
        self._review(edited)
        self._result.updates.append(edited)
        fields = field_changes(current.spec, spec, self._network_names)
        in_place = edited.spec_version == current.spec_version or effects.only_limits_differ(current.spec, spec)
        replaces = (is_job(current) and not is_scheduled(edited)) or not in_place
        # A new placement replaces tasks only if some of them are now on the wrong node.
        placement = [change for change in fields if change.path.startswith(("deploy.placement", "platform"))]
        if placement and Slots(service_context(self._reader, edited, self._nodes, self._now_ms)).misplaced:
            replaces = True
            for change in placement:
                change.restarts_tasks = True
        if replaces:
            self._replaced.add(spec.annotations.name)
        self._result.note(ChangeKind.CHANGE_KIND_REPLACE if replaces else ChangeKind.CHANGE_KIND_UPDATE, edited, fields)

    @cached_property
    def _has_pending_removal(self) -> bool:
        """Whether an earlier deploy has pruned a service that still runs, and that this one does not take back."""
        return any(service.is_pending_removal for service in self._undeclared)

    def _review(self, edited: Service) -> None:
        """Handles the problems that a service had before this deploy, and that the deploy does not resolve.

        If the service is not working, the evaluation of its rollout is restarted in `edited`. If a user has paused its
        update, a warning is added.
        """
        retry_if_unwell(self._reader, edited, self._now_ms)
        name = name_of(edited)
        user = edited.rollout.update.paused_by
        if user:
            self._result.warnings.append(
                f"{user} has paused the update of {name}: `orch rollout resume {name}` continues it"
            )

    @cached_property
    def _network_names(self) -> dict[str, str]:
        stored = {network.id: network.spec.annotations.name for network in self._reader.all(Network)}
        return stored | {network_id: name for name, network_id in self._parts.networks.items()}

    def _needs_new_run(self, service: Service) -> bool:
        """Returns whether a deploy should start a new run of a job whose spec is unchanged.

        It should unless the deploy is an edit, or the job has a schedule, is still running, or was already run by an
        earlier attempt of the same request.
        """
        if self._request.HasField("edit") or is_scheduled(service):
            return False
        if self._request.request_id and self._request.request_id == service.deploy_request_id:
            return False
        return is_job(service) and not jobs.is_in_progress(service, self._reader.find(Task, service_id=service.id))

    # ---- objects missing from the file ---------------------------------------------------------------

    def _handle_undeclared(self) -> None:
        if self._stack is None:
            return
        kept: set[str] = set()
        for service in self._undeclared:
            if not is_pruned(service, self._request):
                kept.add(service.id)
                self._result.warnings.append(kept_warning(name_of(service), self._request))
                if name_of(service) not in self._request.inactive_services:
                    refuse_two_writers(service, self._result.creates, self._what)
        prune_services(self._reader, self._stack, self._pruned, self._result, self._now_ms)
        if self._request.prune:
            self._parts.prune(kept)
        else:
            self._parts.prune_shipped_files(kept)


def _count(spec: ServiceSpec) -> int:
    return spec.mode.replicated.replicas or spec.mode.replicated_job.total_completions
