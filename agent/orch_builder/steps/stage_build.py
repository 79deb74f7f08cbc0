"""Executes the stages of a build. Steps use the cache where possible, and stages run in parallel.

A stage waits for another only at the step that uses it.
"""

import concurrent.futures
import contextlib
import hashlib
import itertools
import json
import os
import posixpath
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import override

from orch_builder.containers.runner import Output
from orch_builder.dockerfile import metadata
from orch_builder.errors import BuildError, ContextError, PartialContext, StageStopped, StepFailed
from orch_builder.inputs.contexts import BuildContext
from orch_builder.steps import copy_step, copying, reproducible, run_step
from orch_builder.steps.job import Job, PreparedStep
from orch_builder.steps.progress import StepProgress
from orch_builder.steps.state import StageState
from orch_images import files
from orch_images.errors import ImageError
from orch_images.host_platform import parse_platform
from orch_images.layers.merged import Attributes, LayerWriter, MergedTree
from orch_images.model import ImageConfig, timestamp
from orch_images.rootfs import DEFAULT_PATH
from orch_images.step_cache import CachedStep
from orch_model.builds.dockerfile import parser, stages
from orch_model.builds.dockerfile.parser import Instruction
from orch_model.builds.dockerfile.stages import SCRATCH, Stage
from orch_model.images.platforms import can_run

#: The maximum number of stages built concurrently.
PARALLEL_STAGES_MAX = 4
#: How long a step waits for another build that is running the same step. The wait is limited because that build's
#: client may have been suspended.
_STEP_LOCK_TIMEOUT_S = 600.0
_STEP_LOCK_POLL_S = 0.05
_QUIET_POLLS = 20
_KEY_VERSION = 3
_STEP_KEYWORDS = ("RUN", "COPY", "ADD", "WORKDIR")


def build_stages(job: Job, needed: Sequence[Stage]) -> StageState:
    """Builds the stages and returns the last one's state. The first failure cancels the other stages.

    Raises:
        BuildError: a step failed.
    """
    if len(needed) == 1:
        return _StageBuild(job, needed[0]).run()
    futures = job.stages

    def build_stage(stage: Stage) -> StageState:
        try:
            if stage.base_index is not None:
                job.result_of(stage.base_index)
            return _StageBuild(job, stage).run()
        except BaseException:
            job.stop.set()
            raise

    with ThreadPoolExecutor(1 if job.classic else PARALLEL_STAGES_MAX, thread_name_prefix="stage") as pool:
        try:
            for stage in needed:
                futures[stage.index] = pool.submit(build_stage, stage)
            concurrent.futures.wait(futures.values())
        except BaseException:
            job.stop.set()
            raise
    outcomes = [future.exception() for future in futures.values()]
    errors = [error for error in outcomes if error]
    # One failure stops the other stages, whose errors would only hide it.
    causes = [error for error in errors if not isinstance(error, StageStopped)]
    if errors:
        raise causes[0] if causes else errors[0]
    return futures[needed[-1].index].result()


@dataclass(frozen=True, slots=True)
class _Position:
    """A step's position in the progress output, such as `[build 2/4]`."""

    label: str
    number: int
    total: int

    @override
    def __str__(self) -> str:
        return f"[{self.label}{self.number}/{self.total}]"


class _StageBuild:
    """Executes the instructions of one Dockerfile stage, taking steps from a cache where possible."""

    def __init__(self, job: Job, stage: Stage) -> None:
        self._job = job
        self._stage = stage
        self._label = f"{stage.label} " if len(job.plan.stages) > 1 else ""

    def run(self) -> StageState:
        """Builds the stage and returns its final state.

        The base image's ONBUILD triggers run first, followed by the stage's own instructions.
        """
        stage = self._stage
        own = sum(item.keyword in _STEP_KEYWORDS for item in stage.instructions)
        progress = self._job.log.start_step(stage.text, _Position(self._label, 1, 1 + own))
        with self._reporting_errors(progress, stage.line):
            state, triggers = self._base()
        progress.done()
        # The client sends the whole of a named context that serves as a base.
        is_directory = isinstance(self._job.named.get(stage.base), BuildContext)
        if self._job.is_partial and not is_directory and any(map(_may_read_a_context, triggers)):
            raise PartialContext(f"an ONBUILD trigger of {stage.base} needs the whole build context")
        total = 1 + own + sum(item.keyword in _STEP_KEYWORDS for item in triggers)
        number = 1
        for item in (*triggers, *stage.instructions):
            # Wait for the stages that this instruction reads before its step starts, so that the step's time excludes
            # the wait. A trigger may name a stage that is not being built.
            for index in self._job.plan.sources_of(item, stage) & self._job.stages.keys():
                self._job.result_of(index)
            if self._job.stop.is_set():
                raise StageStopped("another build step failed")
            if item.keyword in _STEP_KEYWORDS or self._job.classic:
                number += 1
                progress = self._job.log.start_step(item.text, _Position(self._label, number, total))
                with self._reporting_errors(progress, item.line):
                    state = self._step(state, item, progress)
            else:
                with self._reporting_errors(None, item.line):
                    state = self._configure(state, item)
        return state

    @contextlib.contextmanager
    def _reporting_errors(self, progress: StepProgress | None, line: int) -> Iterator[None]:
        """Adds the Dockerfile line to errors that the block raises, and reports the step as failed.

        If another stage has already failed, any error but `StepFailed` becomes `StageStopped`.
        """
        try:
            yield
        except (BuildError, ImageError) as error:
            final: Exception = error
            lacks_line = isinstance(error, ContextError | ImageError) or type(error) is BuildError
            if lacks_line:
                final = BuildError(f"{self._job.plan.dockerfile.file}:{line}: {error}")
            if self._job.stop.is_set() and not isinstance(error, StepFailed):
                final = StageStopped(str(final))
            if progress:
                progress.failed(str(final))
            if final is error:
                raise
            raise final from error

    def _base(self) -> tuple[StageState, tuple[Instruction, ...]]:
        """Returns the stage's initial state and the ONBUILD triggers of its base."""
        base = self._stage.base
        platform = parse_platform(self._stage.platform or self._job.platform)
        empty = ImageConfig(env=(DEFAULT_PATH,), architecture=platform.architecture, variant=platform.variant)
        named_context = self._job.named.get(base)
        is_context_or_stage = named_context is not None or self._stage.base_index is not None
        if base == SCRATCH and not is_context_or_stage:
            return StageState(empty), ()
        if isinstance(named_context, BuildContext):
            # A directory as the base is an empty image into which the directory is copied first.
            return StageState(empty), parser.parse_triggers((f"COPY --from={base} / /",), image=base)
        base = named_context or base
        if self._stage.base_index is not None:
            state = replace(self._job.result_of(self._stage.base_index), args={}, sets_cmd=False)
        else:
            image = self._job.image(base, self._stage.platform)
            document = self._job.store.document(image)
            state = StageState(
                document.config, image.diff_ids, image.chain_ids, document.history, created=document.created
            )
        triggers = parser.parse_triggers(state.config.on_build, image=base) if state.config.on_build else ()
        return replace(state, config=replace(state.config, on_build=())), triggers

    # ---- configuration instructions -------------------------------------------------------------

    def _configure(self, state: StageState, item: Instruction) -> StageState:
        plan = self._job.plan
        if item.keyword == "ARG":
            args = dict(state.args)
            stages.declare_args(
                item, args, self._job.build_args, plan.global_args, plan.dockerfile, environment=state.environment
            )
            return replace(state, args=args)
        if item.keyword == "ONBUILD":
            bodies = "".join(f"\n{document.body}{document.name}" for document in item.heredocs)
            on_build = (*state.config.on_build, item.args[0] + bodies)
            return replace(state, config=replace(state.config, on_build=on_build)).with_history(item.text)
        config = metadata.apply(
            state.config,
            item,
            state.variables,
            escape=plan.dockerfile.escape,
            fail=lambda message: plan.dockerfile.error(item.line, message),
        )
        if item.keyword == "ENV":  # ENV overrides an earlier ARG of the same name.
            names = {self._job.expanded(state, item, word) for word in item.args[::2]}
            state = replace(state, args={name: value for name, value in state.args.items() if name not in names})
        if item.keyword == "ENTRYPOINT" and not state.sets_cmd:
            config = replace(config, cmd=None)
        sets_cmd = state.sets_cmd or item.keyword == "CMD"
        return replace(state, config=config, sets_cmd=sets_cmd).with_history(item.text)

    # ---- the steps ------------------------------------------------------------------------------

    def _step(self, state: StageState, item: Instruction, progress: StepProgress) -> StageState:
        prepared: PreparedStep | None
        if item.keyword not in _STEP_KEYWORDS:
            # A classic build caches every instruction. `_layer` then writes the entry in the history.
            state = replace(self._configure(state, item), history=state.history)
            prepared = PreparedStep(
                {"step": item.text, "env": state.variables}, lambda _directory, _lower, _output: None
            )
        elif item.keyword == "WORKDIR":
            state, prepared = self._workdir(state, item)
        elif item.keyword == "RUN":
            if not can_run(parse_platform().architecture, state.config.architecture):
                progress.output(
                    f"this node cannot run {state.config.platform} programs without an emulator (qemu-user-static); "
                    "if the step fails, install one or cross-compile in a stage FROM --platform=$BUILDPLATFORM"
                )
            prepared = run_step.prepare(self._job, self._stage, state, item)
        else:
            prepared = copy_step.prepare(self._job, self._stage, state, item)
        if prepared is None:
            progress.done()
            return state.with_history(item.text)
        return self._layer(state, prepared, item.text, progress)

    def _layer(self, state: StageState, prepared: PreparedStep, text: str, progress: StepProgress) -> StageState:
        """Adds a step's layer to the stage and returns the new state. The step runs only if no cache has it."""
        store = self._job.store
        key = self._cache_key(state, prepared)
        used_ns = next(self._job.uses_ns)
        # The key in the node's cache includes the team. Teams must not share steps, because secrets, proxies and cache
        # mounts affect a layer without being in its key.
        local_key = self._cache_key(state, prepared, store.scope.team)
        if step := self._imported_step(state, key, used_ns) or self._local_step(local_key, used_ns):
            progress.cached()
            return state.with_step(step, text, key)
        with self._step_lock(local_key, progress):
            if step := self._local_step(local_key, used_ns):
                report_end = progress.cached
            else:
                step = self._run_step(state, prepared, progress)
                store.steps.put(local_key, step, used_ns)
                report_end = progress.done
        report_end()
        return state.with_step(step, text, key)

    @contextlib.contextmanager
    def _step_lock(self, key: str, progress: StepProgress) -> Iterator[None]:
        """Holds the lock for a step's cache key, first waiting for any other build that runs the same step.

        The step then runs only once, and both builds continue with the same layer. The block runs without the lock
        after `_STEP_LOCK_TIMEOUT_S`, or at once if this stage does not use the node's cache.
        """
        job = self._job
        deadline_s = time.monotonic() + (_STEP_LOCK_TIMEOUT_S if self._uses_local_cache else 0)
        for attempt in itertools.count():
            with job.store.steps.try_lock(key) as is_locked:
                if is_locked or time.monotonic() >= deadline_s:
                    yield
                    return
            if attempt == _QUIET_POLLS:
                progress.output("waiting for another build that runs this step")
            if job.stop.wait(_STEP_LOCK_POLL_S):
                raise StageStopped("another build step failed")

    def _run_step(self, state: StageState, prepared: PreparedStep, progress: StepProgress) -> CachedStep:
        layers = self._job.store.layers
        epoch_s = self._job.epoch_s
        lower = self._job.lower_dirs(state)
        directory = layers.stage()
        try:
            upper = directory / "diff"
            upper.mkdir()
            _copy_owner_and_mode(upper, lower[0])
            prepared.write(directory, lower, progress.output)
            created = timestamp()
            if epoch_s is not None:
                reproducible.set_times(upper, epoch_s, overwrite=prepared.has_client_times)
                created = reproducible.rfc3339(epoch_s)
            if not any(upper.iterdir()):
                return CachedStep(state.parent_chain or "", "", created)
            layer = layers.adopt(upper, state.parent_chain, state.chain_ids)
            return CachedStep(layer.chain_id, layer.diff_id, created)
        finally:
            files.remove_tree(directory)

    def _cache_key(self, state: StageState, prepared: PreparedStep, team: str = "") -> str:
        record: dict[str, object] = {"version": _KEY_VERSION, "parent": state.parent_chain, **prepared.key}
        if self._job.epoch_s is not None:
            record["epoch"] = self._job.epoch_s
        if team:
            record["scope"] = team
        return hashlib.sha256(json.dumps(record, sort_keys=True).encode("utf-8", "surrogateescape")).hexdigest()

    @property
    def _ignores_caches(self) -> bool:
        return self._job.no_cache or self._stage.name in self._job.no_cache_stages

    @property
    def _uses_local_cache(self) -> bool:
        return not self._ignores_caches and not self._job.only_imported

    def _imported_step(self, state: StageState, key: str, used_ns: int) -> CachedStep | None:
        """Returns the step with this key from a --cache-from source, or None if there is none or caching is off.

        An imported step takes precedence over the node's own cached step, because the later steps of a shared cache
        only match on top of that cache's layer.
        """
        return None if self._ignores_caches else self._job.imported_steps.find(key, state, used_ns, self._job.stop)

    def _local_step(self, key: str, used_ns: int) -> CachedStep | None:
        if not self._uses_local_cache:
            return None
        store = self._job.store
        step = store.steps.get(key, used_ns)
        return step if step and (not step.diff_id or store.layers.get(step.chain_id)) else None

    def _workdir(self, state: StageState, item: Instruction) -> tuple[StageState, PreparedStep | None]:
        word = self._job.expanded(state, item, item.args[0])
        path = posixpath.normpath(posixpath.join("/", state.config.working_dir, word))
        state = replace(state, config=replace(state.config, working_dir=path))
        tree = MergedTree(self._job.lower_dirs(state))
        if tree.lookup(path):
            return state, None
        owner = (0, 0)
        if state.config.user:
            # As in BuildKit, the directory is owned by the current USER, or by root if the image has no such user.
            with contextlib.suppress(ContextError):
                owner = copying.owner(state.config.user, tree)

        def write(directory: Path, lower: tuple[str, ...], _output: Output) -> None:
            LayerWriter(str(directory / "diff"), lower).make_directory(path, Attributes(*owner))

        return state, PreparedStep({"step": "WORKDIR", "path": path, "owner": owner}, write)


def _may_read_a_context(item: Instruction) -> bool:
    return item.keyword in ("COPY", "ADD") or "mount" in item.repeated


def _copy_owner_and_mode(upper: Path, lower: str) -> None:
    """Gives a new layer's root directory the owner and mode of the root directory of the layer below.

    overlayfs shows the upper directory's owner and mode for `/`, so they would otherwise change.
    """
    status = Path(lower).stat()
    upper.chmod(status.st_mode & 0o7777)
    os.chown(upper, status.st_uid, status.st_gid)
