"""Handles the API calls that deploy, plan, stop, start and remove stacks.

This module does the I/O: it asks the nodes and writes to the store. The module `deploy` computes the changes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from orch_manager.admission import validation
from orch_manager.admission.policy_warnings import policy_warnings
from orch_manager.admission.privileges import audit_grants
from orch_manager.admission.quotas import check_quotas
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.scope import check_again, rechecked
from orch_manager.clock import Clock, IdSource
from orch_manager.control_loops.orchestrator.decisions import SetDesired
from orch_manager.control_loops.orchestrator.writes import set_desired
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.releases.migrations import awaited_migration_tasks
from orch_manager.scheduling.data_safety.writes import data_warnings
from orch_manager.stacks.anonymous_volumes import keep_from_now_on
from orch_manager.stacks.compose_differences import note_cluster_differences
from orch_manager.stacks.deploy import DeploymentPlanner
from orch_manager.stacks.directory_volumes import place_directory_volumes
from orch_manager.stacks.dry_run import DryRun
from orch_manager.stacks.image_volumes import images_to_read, read_image_volumes
from orch_manager.stacks.images import Pin, ResolvedImages, check_restorable, pins_of, resolve_images
from orch_manager.stacks.masking import check_reader_may_plan, masked
from orch_manager.stacks.parts import Deployment
from orch_manager.stacks.plan_values import PlanValues
from orch_manager.stacks.platform_lookup import PlatformLookup
from orch_manager.stacks.port_probes import check_host_ports, check_proxy_ports, ports_to_try
from orch_manager.stacks.rollback import release_to_restore
from orch_manager.stacks.route_ports import read_exposed_ports
from orch_manager.stacks.sources import running_services
from orch_manager.stacks.stopping import describe_set_stopped, write_stopped
from orch_manager.stacks.volume_warnings import external_without_data, volume_warnings
from orch_manager.stacks.write_plans import plan_write
from orch_manager.state.logins import CLUSTER, check_logins, credentials_for, write_logins
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.inventory import VolumeInventory
from orch_model.images.image_mounts import all_images
from orch_proto import defaults
from orch_proto.control_pb2 import (
    ApplyStackRequest,
    ApplyStackResponse,
    ChangeKind,
    ObjectChange,
    PlanStackResponse,
    RemoveStackRequest,
    RemoveStackResponse,
    SetStackStoppedRequest,
    SetStackStoppedResponse,
)
from orch_proto.objects_pb2 import Node, Service, Stack, StackRelease
from orch_proto.types_pb2 import TASK_STATE_SHUTDOWN, ObjectKind
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial, InvalidArgument, NotFound
from orch_support import loggers

_log = loggers.get("control")


@dataclass(frozen=True, slots=True)
class _WantedImages:
    """What is known about a stack's images before they are resolved. Each dict is keyed by image reference."""

    pull_policies: dict[str, str] = field(default_factory=dict)
    running: dict[str, Pin] = field(default_factory=dict)
    #: The pins that need no lookup.
    retained: dict[str, Pin] = field(default_factory=dict)


class StackApi:
    """The handler for stack requests.

    Args:
        store: the cluster state.
        calls: queries nodes for images and ports.
        inventory: finds the external volumes that are not on record.
        clock: the time source.
        ids: generates object IDs.
    """

    def __init__(
        self, store: Store, calls: NodeCallClient, inventory: VolumeInventory, *, clock: Clock, ids: IdSource
    ) -> None:
        self._store = store
        self._calls = calls
        self._inventory = inventory
        self._clock = clock
        self._ids = ids

    async def apply(self, request: ApplyStackRequest) -> ApplyStackResponse:
        """Deploys or rolls back a stack in one transaction. It does not wait for the tasks to start.

        If the request has `confirm_grants` set and the stack needs privileges that must be confirmed, nothing is
        written and the response only lists the privileges.

        Raises:
            OrchError: the stack is invalid or could not be written.
        """
        values = PlanValues.of_request(self._store, request)
        with values.hidden_in_errors():
            response = await self._apply(request)
        await in_thread(self._store, partial(values.prepare, response))
        return response

    async def _apply(self, request: ApplyStackRequest) -> ApplyStackResponse:
        what = f"cannot {'roll back' if request.HasField('rollback') else 'deploy'} stack {request.spec.name}"
        request, restored = await self._with_restored_spec(request, what)
        facts = await self._prepare(request, what, restored)
        call = current_call()

        def write(transaction: Transaction) -> Deployment:
            deployment = self._compute(transaction, request, facts, restored)
            if request.confirm_grants and any(grant.needs_confirmation for grant in deployment.grants):
                # Nothing is written until the user has seen the privileges and repeats the request.
                name = request.spec.name
                call.action = AuditAction(f"check the privileges of stack {name}", f"stack {name}")
                return Deployment("", 0, grants=deployment.grants)
            transaction.declared_access_rules.update(deployment.access_rules)
            for item in deployment.updates:
                transaction.update(item)
            for item in deployment.creates:
                transaction.create(item)
            keep_from_now_on(transaction, request.spec)
            if request.force:
                for task in awaited_migration_tasks(transaction, deployment.stack_id):
                    set_desired(transaction, SetDesired(task, TASK_STATE_SHUTDOWN, "stopped by a forced deploy"))
                transaction.flush()
            write_logins(transaction, deployment.stack_id, request.logins)
            return deployment

        with translate_errors(what):
            deployment = await self._store.update(
                rechecked(request, write), reason=f"deploy {request.spec.name}", in_thread=True
            )
        if deployment.changed:
            audit_grants(deployment.grants)
            _log.info("stack.deployed", stack=request.spec.name, release=deployment.release, author=request.author)
        return ApplyStackResponse(
            stack_id=deployment.stack_id,
            release=deployment.release,
            changes=deployment.changes,
            warnings=[*facts.warnings, *deployment.warnings],
            last_successful_release=deployment.last_successful_release,
            restored_release=restored.number if restored else 0,
            grants=deployment.grants,
        )

    async def plan(self, request: ApplyStackRequest, *, read_only: bool = False) -> PlanStackResponse:
        """Returns what `apply` would change and where the new tasks would run.

        Args:
            request: the desired stack.
            read_only: the caller may not deploy, so the plan must reveal nothing that a reader cannot see.

        Raises:
            PermissionDenied: `read_only` is set, and the stack has stored variables.
            OrchError: in the same cases as `apply`.
        """
        what = f"cannot plan stack {request.spec.name}"
        if read_only:
            check_reader_may_plan(self._store, request.spec.name)
        with PlanValues.of_request(self._store, request).hidden_in_errors():
            request, restored = await self._with_restored_spec(request, what)
            facts = await self._prepare(request, what, restored, unbuilt=request.images_to_build, read_only=read_only)
            facts.volumes = {each.image: each.paths for each in request.volumes_to_build} | dict(facts.volumes)
            with translate_errors(what):
                await self._store.read_barrier()
            return await in_thread(self._store, lambda: self._plan(request, facts, restored, read_only=read_only))

    def _plan(
        self, request: ApplyStackRequest, facts: ResolvedImages, restored: StackRelease | None, *, read_only: bool
    ) -> PlanStackResponse:
        state, request = masked(self._store, request) if read_only else (self._store, request)
        deployment = self._compute(state, request, facts, restored)
        if restored is None:
            note_cluster_differences(deployment.changes, request.spec, len(state.all(Node)))
        written = [*deployment.creates, *deployment.updates]
        services = [change.id for change in deployment.changes if change.kind == ObjectKind.OBJECT_KIND_SERVICE]
        now_ms = self._clock.unix_ms()
        plan = PlanStackResponse(
            changes=deployment.changes,
            placements=DryRun(state, written, services, now_ms).plans(),
            directory_volumes=place_directory_volumes(state, written, services, now_ms),
            warnings=[*facts.warnings, *deployment.warnings],
            grants=deployment.grants,
            restored_release=restored.number if restored else 0,
        )
        PlanValues.of_request(self._store, request).prepare(plan)
        return plan

    async def set_stopped(self, request: SetStackStoppedRequest) -> SetStackStoppedResponse:
        """Stops or starts services of a stack. Raises NotFound if the stack or a service does not exist."""
        action = f"{'stop' if request.stop else 'start'} stack {request.name}"
        what = f"cannot {action}"
        write = rechecked(request, partial(write_stopped, request, what))
        with translate_errors(what):
            return await self._store.update(write, reason=action, in_thread=True)

    async def plan_stop_or_start(self, request: SetStackStoppedRequest) -> PlanStackResponse:
        """Returns what `set_stopped` would change, without writing anything. It raises the same errors."""
        what = f"cannot {'stop' if request.stop else 'start'} stack {request.name}"
        effects = PlanStackResponse()

        def write(transaction: Transaction) -> list[str]:
            effects.MergeFrom(describe_set_stopped(request, what, transaction))
            return []

        with translate_errors(what):
            effects.MergeFrom(await plan_write(self._store, rechecked(request, write), self._clock.unix_ms()))
        return effects

    async def remove(self, request: RemoveStackRequest) -> RemoveStackResponse:
        """Marks a stack and its services for removal. The control loops delete the stack after its last object.

        Raises:
            NotFound: the stack does not exist.
        """
        what = f"cannot remove stack {request.name}"

        def write(transaction: Transaction) -> RemoveStackResponse:
            found = transaction.find(Stack, name=request.name)
            if not found:
                raise NotFound(what, "there is no stack with this name", "list them with orch stack ls")
            response = RemoveStackResponse(stack_id=found[0].id)
            # Limit the size of this transaction. The control loops mark the services that do not fit.
            free_bytes = defaults.STACK_BYTES
            for service in transaction.find(Service, stack_id=found[0].id):
                if not service.pending_delete and free_bytes > 0:
                    free_bytes -= service.ByteSize()
                    edited = transaction.edit(Service, service.id)
                    edited.pending_delete = True
                    transaction.update(edited)
                response.changes.append(
                    ObjectChange(
                        change=ChangeKind.CHANGE_KIND_REMOVE,
                        kind=ObjectKind.OBJECT_KIND_SERVICE,
                        id=service.id,
                        name=service.spec.annotations.name,
                    )
                )
            if not found[0].pending_delete:
                stack = transaction.edit(Stack, found[0].id)
                stack.pending_delete = True
                transaction.update(stack)
            return response

        with translate_errors(what):
            response = await self._store.update(
                rechecked(request, write), reason=f"remove stack {request.name}", in_thread=True
            )
        _log.info("stack.removing", stack=request.name)
        return response

    # ---- shared by apply and plan --------------------------------------------------------------------

    async def _with_restored_spec(
        self, request: ApplyStackRequest, what: str
    ) -> tuple[ApplyStackRequest, StackRelease | None]:
        """Converts a rollback request into a deploy request for the stored release that it restores.

        The new request is authorised as if the caller had sent it. Returns that request and the release, or the
        unchanged request and None if it is not a rollback.
        """
        if not request.HasField("rollback"):
            return request, None

        def complete() -> tuple[ApplyStackRequest, StackRelease]:
            release = release_to_restore(self._store, request, what)
            completed = ApplyStackRequest(
                spec=release.spec,
                source=release.source,
                prune=True,
                rollback=request.rollback,
                author=request.author,
                if_release=request.if_release,
                request_id=request.request_id,
                logins=request.logins,
                confirm_grants=request.confirm_grants,
                force=request.force,
            )
            check_again(self._store, completed)
            return completed, release

        with translate_errors(what):
            await self._store.read_barrier()
        return await in_thread(self._store, complete)

    async def _prepare(
        self,
        request: ApplyStackRequest,
        what: str,
        restored: StackRelease | None,
        *,
        unbuilt: Sequence[str] = (),
        read_only: bool = False,
    ) -> ResolvedImages:
        """Does the work before a deploy's transaction or plan, and returns the resolved images and warnings.

        It validates the stack, checks it against the current state, and queries the nodes for images and ports.
        """
        check_logins(request.logins, what)
        if restored is not None:  # A restored release is already validated and pinned.
            services = self._store.find(Service, stack_id=resolve(self._store, Stack, request.spec.name).id)
            tasks = (spec.task for spec in request.spec.services)
            await check_restorable(self._calls, tasks, (service.spec.task for service in services), what)
            await PlatformLookup(self._store, self._calls, request.spec.services).complete_specs()
            images = _WantedImages()
        else:
            images = await in_thread(self._store, partial(self._check, request, what, unbuilt, read_only=read_only))
        owner_id = next((stack.id for stack in self._store.find(Stack, name=request.spec.name)), CLUSTER)
        login = partial(credentials_for, self._store, owner_id=owner_id, pending=request.logins)
        facts = await resolve_images(
            self._calls,
            images.pull_policies,
            what=what,
            existing=images.retained,
            running=images.running,
            offline=read_only,
            credentials_for=login,
        )
        registry_login = None if read_only else login
        if restored is None:
            lookup = PlatformLookup(self._store, self._calls, request.spec.services, registry_login)
            facts.pins = await lookup.completed(facts.pins)
        await read_exposed_ports(self._calls, request.spec.services, facts, what, registry_login)
        to_read = await in_thread(self._store, partial(images_to_read, self._store, request.spec.services, facts.pins))
        facts.volumes = await read_image_volumes(self._calls, to_read, registry_login)
        if not read_only:
            unknown = await in_thread(self._store, partial(external_without_data, self._store, request.spec))
            if unknown:
                await self._inventory.find(unknown)
        facts.warnings += await in_thread(self._store, lambda: [*volume_warnings(self._store, request.spec)])
        ports = await in_thread(self._store, lambda: ports_to_try(self._store, request.spec.services))
        if read_only:
            if ports:
                numbers = ", ".join(str(port.published_port) for _, port in ports)
                action = AuditAction(
                    f"test ports for stack {request.spec.name}: {numbers}", f"stack {request.spec.name}"
                )
                record_refusal("Control/PlanStack", current_call().caller, action, Denial.ROLE)
            facts.warnings.append(
                "with the read role, a plan does not compare secrets or passwords, query registries, or test ports"
            )
            return facts
        await check_proxy_ports(self._store, self._calls, request.spec.services, what)
        facts.warnings += await check_host_ports(self._calls, ports, what)
        return facts

    def _check(
        self, request: ApplyStackRequest, what: str, unbuilt: Sequence[str], *, read_only: bool
    ) -> _WantedImages:
        """Validates a stack as far as is possible without asking nodes, and returns the images to resolve."""
        if problems := [*islice(validation.stack(request.spec), validation.MAX_PROBLEMS)]:
            raise InvalidArgument(what, "; ".join(problems), "fix the stack file and try again")
        if request.resolve_image not in ("", "always", "changed", "never"):
            raise InvalidArgument(what, f"resolve_image is '{request.resolve_image}'", "use always, changed or never")
        running = self._running_pins(request)
        retained = running if request.resolve_image in ("changed", "never") else {}
        # Only the build can tell whether an image changes, so a plan shows the other changes of such a service.
        retained = {image: running.get(image, Pin("(to be built)")) for image in unbuilt} | retained
        # Fail early on errors that do not depend on images.
        if not read_only:
            self._compute(self._store, request, ResolvedImages(pins=dict(retained)))
        containers = [source for service in request.spec.services for source in all_images(service.task.container)]
        # If services share an image, the most eager pull policy wins.
        containers.sort(key=lambda item: (item.pull_policy == "always", item.pull_policy != "never"))
        return _WantedImages({container.image: container.pull_policy for container in containers}, running, retained)

    def _running_pins(self, request: ApplyStackRequest) -> dict[str, Pin]:
        """Returns the pins that a stack's services run now, for the image references that the deploy keeps.

        The result is keyed by reference. A reference is included only if all services that use it have the same pin.
        """
        current = {service.spec.annotations.name: service.spec for service in self._store.all(Service)}
        if request.HasField("edit"):
            for stack in self._store.find(Stack, name=request.spec.name):
                current |= running_services(self._store, stack)
        running: dict[str, Pin] = {}
        digests: dict[str, set[str]] = {}
        for spec in request.spec.services:
            container = spec.task.container
            stored = current.get(spec.annotations.name)
            pins = pins_of(stored.task) if stored is not None else {}
            for source in all_images(container):
                digests.setdefault(source.image, set()).add(pins.get(source.image, Pin("")).digest)
                # The pin of a task's own image wins over that of a mount, because it also has the platforms.
                has_priority = source is container or source.image not in running
                if source.image in pins and has_priority:
                    running[source.image] = pins[source.image]
        return {image: pin for image, pin in running.items() if len(digests[image]) == 1}

    def _compute(
        self,
        reader: StoreReader,
        request: ApplyStackRequest,
        facts: ResolvedImages,
        restored: StackRelease | None = None,
    ) -> Deployment:
        now_ms = self._clock.unix_ms()
        deployment = DeploymentPlanner(
            reader, request, facts, ids=self._ids, now_ms=now_ms, restored=restored
        ).compute()
        name = request.spec.name
        check_quotas(reader, [*deployment.updates, *deployment.creates], f"cannot deploy stack {name}")
        written = [*deployment.updates, *deployment.creates]
        deployment.warnings = policy_warnings(reader, written) + deployment.warnings + data_warnings(reader, written)
        return deployment
