"""Builds an image from a Dockerfile and caches the layer of each step.

A step's cache key is a digest of its parent's chain ID and its inputs:

- RUN: the arguments, environment (ENV and declared build arguments), user, working directory, network and security
  modes, extra hosts, the content of bind mounts, and the targets (but not the content) of cache and secret mounts.
- COPY and ADD: the destination, the requested owner and mode, and the sources' names, types, modes, owners, extended
  attributes and content. Timestamps are ignored.
- WORKDIR, if it creates a directory: the path and owner.

Changing a copied file therefore reruns only that COPY and the steps after it. Instructions that only change the
configuration are not cached, except in a classic build. The cache index is in `orch_images.step_cache`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from orch_builder.cache.cache_mounts import CacheMounts
from orch_builder.containers.runner import RunSettings, StepRunner
from orch_builder.dockerfile import metadata
from orch_builder.errors import BuildError
from orch_builder.inputs import secret_files, sources
from orch_builder.inputs.contexts import BuildContext
from orch_builder.inputs.ssh_agents import NO_AGENTS, SshAgents
from orch_builder.steps import reproducible
from orch_builder.steps.imported_steps import FindLogin, ImportedSteps
from orch_builder.steps.job import FetchImage, Job
from orch_builder.steps.progress import StepLog, StepProgress
from orch_builder.steps.publisher import Publisher
from orch_builder.steps.run_step import NETWORKS
from orch_builder.steps.stage_build import build_stages
from orch_builder.steps.state import StageState
from orch_images import files, reference
from orch_images.host_platform import parse_platform
from orch_images.model import ConfigDocument, ImageInfo, write_config
from orch_images.reference import Reference
from orch_images.store import ImageStore
from orch_model.builds.dockerfile import mount_specs, stages
from orch_model.builds.dockerfile.parser import Dockerfile, parse
from orch_model.builds.events import Progress

_DOCKERS_SYNTAX = re.compile(r"(?:^|/)docker/dockerfile(?:-upstream)?(?:[:@]|$)")
#: Build arguments that configure the builder itself, and so need no ARG. BUILDKIT_INLINE_CACHE has no effect, because
#: every image has an inline cache.
_BUILDER_ARGS = frozenset({reproducible.EPOCH_ARG, "BUILDKIT_CONTEXT_KEEP_GIT_DIR", "BUILDKIT_INLINE_CACHE"})
_NOT_LITERAL = frozenset("$\"'\\")


class Builder:
    """Builds images from Dockerfiles into one image store. Several builds may run concurrently."""

    def __init__(
        self,
        store: ImageStore,
        runner: StepRunner,
        *,
        fetch_image: FetchImage | None = None,
        find_login: FindLogin = lambda _name: None,
        secrets_dir: Path | None = None,
        on_local_base: Callable[[str, str], None] = lambda _name, _image_id: None,
        fetch_base: Callable[[str], str] = lambda _name: "",
        node_name: str = "this node",
    ) -> None:
        """Creates a builder.

        Args:
            store: receives the built images.
            runner: executes RUN steps.
            fetch_image: pulls missing base images. Without it, a missing image is an error.
            find_login: returns the registry credentials for a shared cache, given the cache's name.
            secrets_dir: a directory on a tmpfs for secret mounts; /dev/shm by default.
            on_local_base: receives the name and ID of each image that a build uses and that did not come from a
                registry.
            fetch_base: fetches an image from another node by name. Returns its ID, or "" if no node offers it.
            node_name: this node's name in error messages.
        """
        self._on_local_base = on_local_base
        self._fetch_base = fetch_base
        self._node_name = node_name
        self._store = store
        self._runner = runner
        self._fetch_image = fetch_image
        self._find_login = find_login
        self._secrets_dir = secrets_dir

    def build(
        self,
        context: BuildContext,
        dockerfile: str,
        *,
        file: str = "Dockerfile",
        tags: Sequence[str] = (),
        build_args: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
        target: str | None = None,
        platform: str = "",
        run: RunSettings | None = None,
        named: Mapping[str, BuildContext | str] | None = None,
        is_partial: bool = False,
        secrets: secret_files.FindSecret = lambda _name: None,
        agents: SshAgents = NO_AGENTS,
        no_cache: bool = False,
        no_cache_stages: Sequence[str] = (),
        cache_from: Sequence[str] = (),
        previous_images: Sequence[str] = (),
        pull: bool = False,
        classic: bool = False,
        publisher: Publisher | None = None,
        progress: Progress = lambda _event: None,
    ) -> ImageInfo:
        """Builds a Dockerfile and tags the resulting image.

        Args:
            context: the directory that COPY and ADD read from.
            dockerfile: the text of the Dockerfile.
            file: the Dockerfile's name, for error messages.
            tags: the image's names.
            build_args: values for ARG. SOURCE_DATE_EPOCH makes the image reproducible.
            labels: image labels, which override those in the Dockerfile.
            target: the stage to build; the last one by default.
            platform: the target platform; this node's by default.
            run: settings for all RUN steps.
            named: named contexts (directories or images), which take precedence in `FROM` and `from=`.
            is_partial: whether the contexts have only the paths that the Dockerfile itself reads.
            secrets: returns the content of a secret mount.
            agents: the SSH agents for `RUN --mount=type=ssh`.
            no_cache: whether to ignore the cache.
            no_cache_stages: stages that ignore the cache.
            cache_from: shared caches or images whose steps may be reused.
            previous_images: the IDs of earlier results of this build, whose steps take precedence over every cache.
            pull: whether to pull images even if they exist locally.
            classic: whether to number, cache and report steps as Docker's classic builder does.
            publisher: pushes the image and the shared cache.
            progress: receives build events, one at a time but from several threads.

        Raises:
            DockerfileError: the Dockerfile is invalid.
            ContextError: a source of COPY or ADD is missing.
            StepFailed: a RUN command failed.
            BuildError: the build failed for another reason, such as a missing base image.
        """
        names = tuple(map(reference.parse, tags))
        self._store.permitted(names)
        if problem := stages.platform_problem(platform):
            raise BuildError(f"--platform: {problem}")
        run = run or RunSettings()
        if run.network not in NETWORKS:
            raise BuildError(f"--network={run.network} is unknown; choose one of {', '.join(NETWORKS)}")
        args = dict(build_args or {})
        named_contexts = {name.lower(): value for name, value in (named or {}).items()}
        parsed = parse(dockerfile, file=file)
        plan = stages.plan(parsed, args, named_contexts, platform, node_architecture=parse_platform().architecture)
        needed = plan.needed(target)
        _check_values(plan.dockerfile, needed)
        classic_steps = sum(1 + len(stage.instructions) for stage in needed) if classic else 0
        log = StepLog(progress, classic_steps)
        if plan.dockerfile.syntax and not _DOCKERS_SYNTAX.search(plan.dockerfile.syntax):
            log.emit_warning(f"syntax={plan.dockerfile.syntax} has no effect; orch reads a standard Dockerfile")
        for name in sorted(args.keys() - plan.consumed_args - stages.PREDEFINED_ARGS - _BUILDER_ARGS):
            log.emit_warning(f"the build argument {name} is not declared by any ARG")
        opening = secret_files.open_secrets(secrets, self._secrets_dir)
        imported = ImportedSteps(self._store, log, self._find_login)
        with self._store.ingesting(), opening as build_secrets, closing(imported):
            scratch = self._store.layers.stage()
            try:
                job = Job(
                    store=self._store,
                    runner=self._runner,
                    plan=plan,
                    context=sources.context_tree(context),
                    build_args=args,
                    log=log,
                    secrets=build_secrets,
                    caches=CacheMounts.for_store(self._store.root),
                    scratch=scratch,
                    no_cache=no_cache,
                    no_cache_stages=frozenset(name.lower() for name in no_cache_stages),
                    pull=pull,
                    classic=classic,
                    imported_steps=imported,
                    only_imported=classic and bool(cache_from),
                    platform=platform,
                    run=run,
                    agents=agents,
                    named=named_contexts,
                    is_partial=is_partial,
                    epoch_s=reproducible.epoch_s(args.get(reproducible.EPOCH_ARG, "")),
                    fetch_image=self._fetch_image,
                    on_local_base=self._on_local_base,
                    fetch_base=self._fetch_base,
                    node_name=self._node_name,
                )
                if not no_cache:
                    for image_id in previous_images:
                        imported.add_previous(image_id, self._fetch_base)
                    _import_caches(job, cache_from)
                state = build_stages(job, needed)
                info = self._export(job, state, dict(labels or {}), names)
                if publisher:
                    publisher.publish(log, info, [state, *(job.result_of(stage.index) for stage in needed[:-1])])
            finally:
                files.remove_tree(scratch)
        return info

    def _export(self, job: Job, state: StageState, labels: Mapping[str, str], names: Sequence[Reference]) -> ImageInfo:
        """Stores the result of the final stage as an image, tags it with `names` and returns it."""
        step = _start_own_step(job, "exporting to image")
        config = replace(state.config, labels={**state.config.labels, **labels})
        # As in BuildKit, the image is marked with the requested platform even if its last stage is based on another.
        if job.platform:
            target = parse_platform(job.platform)
            config = replace(config, architecture=target.architecture, variant=target.variant)
        created, history = state.created, state.history
        if job.epoch_s is not None:
            created = reproducible.rfc3339(job.epoch_s)
            history = tuple(replace(entry, created=min(entry.created, created)) for entry in history)
        document = ConfigDocument(config, state.diff_ids, history, created)
        info = self._store.register(write_config(document), references=names)
        step.output(f"writing image {info.id} done")
        for name in names:
            self._store.announce("tag", info, name)
            step.output(f"naming to {name.familiar} done")
        step.done()
        return info


def _start_own_step(job: Job, text: str) -> StepProgress:
    """Starts reporting the progress of a step that is not in the Dockerfile, such as "exporting to image".

    A classic build reports only Dockerfile instructions, so there the step's progress is discarded.
    """
    log = StepLog(lambda _event: None) if job.classic else job.log
    return log.start_step(text)


def _import_caches(job: Job, names: Sequence[str]) -> None:
    for name in names:
        step = _start_own_step(job, f"importing the cache from {name}")
        job.imported_steps.add(name, job.platform, prefers_local=job.classic)
        step.done()


def _check_values(dockerfile: Dockerfile, needed: Sequence[stages.Stage]) -> None:
    """Validates the configuration instructions and mount options that contain no variables.

    This runs up front, so that a typo fails the build before any step has run.

    Raises:
        DockerfileError: a value is invalid.
    """
    for stage in needed:
        for item in stage.instructions:
            fail = partial(dockerfile.error, item.line)
            metadata.check(item, escape=dockerfile.escape, fail=fail)
            mounts_are_literal = _NOT_LITERAL.isdisjoint("".join(item.repeated.get("mount", ())))
            if mounts_are_literal:
                mount_specs.read(item, "/", lambda text: text, fail)
