"""Builds an image from a Dockerfile, step by step, remembering the layer of each step.

**The cache.** A step's layer is found again by a key: the digest of the stack of layers below and of everything that
went into the step.

- RUN: the argument list, the environment (ENV and the declared build arguments), the user, the working folder, the
  content of what --mount binds, and where caches and secrets stand (not what they hold);
- COPY, ADD: the destination, the owner and mode asked for, and the digest of the sources: their names, kinds, modes,
  owners and contents, but not their times;
- WORKDIR, where it makes a folder: the path.

So a change of one copied file repeats that COPY and what follows it, and nothing before. Instructions that only set
configuration cost nothing and are not remembered. The table is part of the image store (`orch_images.step_cache`).
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from orch_images import files, reference
from orch_images.build import reproducible, secret_files, sources
from orch_images.build.cache_mounts import CacheMounts
from orch_images.build.contexts import ContextFolder
from orch_images.build.events import Progress
from orch_images.build.job import FetchImage, Job
from orch_images.build.progress import StepLog
from orch_images.build.run_step import NETWORKS
from orch_images.build.runner import RunSettings, StepRunner
from orch_images.build.ssh_agents import NO_AGENTS, SshAgents
from orch_images.build.stage_build import build_stages
from orch_images.build.state import StageState, steps_of
from orch_images.build_errors import BuildError
from orch_images.dockerfile import metadata, mount_specs, stages
from orch_images.dockerfile.parser import Dockerfile, parse
from orch_images.errors import ImageError
from orch_images.host_platform import parse_platform
from orch_images.model import ConfigDocument, ImageInfo, write_config
from orch_images.reference import Reference
from orch_images.store import ImageStore

_NOT_LITERAL = frozenset("$\"'\\")


class Builder:
    """Builds into one image store; several builds may run at once."""

    def __init__(
        self,
        store: ImageStore,
        runner: StepRunner,
        *,
        fetch_image: FetchImage | None = None,
        secrets_folder: Path | None = None,
    ) -> None:
        """Keep images in `store`; RUN is executed by `runner`.

        `fetch_image` brings base images that are not in the store; without it they are an error. `secrets_folder` is
        on a tmpfs (by default /dev/shm) and holds what RUN --mount=type=secret mounts while a step runs.
        """
        self._store = store
        self._runner = runner
        self._fetch_image = fetch_image
        self._secrets_folder = secrets_folder

    def build(
        self,
        context: ContextFolder,
        dockerfile: str,
        *,
        file: str = "Dockerfile",
        tag: str | None = None,
        tags: Sequence[str] = (),
        build_args: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
        target: str | None = None,
        platform: str = "",
        run: RunSettings | None = None,
        named: Mapping[str, ContextFolder | str] | None = None,
        secrets: Mapping[str, bytes] | None = None,
        agents: SshAgents = NO_AGENTS,
        no_cache: bool = False,
        no_cache_stages: Sequence[str] = (),
        cache_from: Sequence[str] = (),
        pull: bool = False,
        progress: Progress = lambda _event: None,
    ) -> ImageInfo:
        """Build a Dockerfile and name the image `tag` and `tags`.

        Args:
            context: The folder that COPY and ADD read.
            dockerfile: The text with the instructions.
            file: Its name, for errors.
            tag: The image's name; None leaves it with its id alone.
            tags: Further names.
            build_args: Values for ARG; SOURCE_DATE_EPOCH makes the image reproducible.
            labels: Labels of the image, over those of the Dockerfile.
            target: The stage to stop at; the last one by default.
            platform: The target platform; empty for this node's own.
            run: What all RUN have in common.
            named: Folders and images that `FROM` and `from=` mean by these names, before all others.
            secrets: What RUN --mount=type=secret mounts, by id.
            agents: What RUN --mount=type=ssh mounts.
            no_cache: Do every step again.
            no_cache_stages: Do every step of these stages again.
            cache_from: Images, here or to be had, whose steps need not be done again.
            pull: Ask for images even if they are here.
            progress: Told of each thing that happens, one at a time, from several threads.

        Raises:
            DockerfileError: the Dockerfile is wrong; nothing has been built.
            ContextError: a source of COPY or ADD is not there.
            StepFailed: a command of RUN failed.
            BuildError: something else stands in the way, e.g. an image that is not on this node.
        """
        names = tuple(reference.parse(name) for name in (*((tag,) if tag else ()), *tags))
        self._store.permitted(names)
        if problem := stages.platform_problem(platform):
            raise BuildError(f"--platform: {problem}")
        run = run or RunSettings()
        if run.network not in NETWORKS:
            raise BuildError(f"--network={run.network} is unknown; choose one of {', '.join(NETWORKS)}")
        given = dict(build_args or {})
        meant = {name.lower(): value for name, value in (named or {}).items()}
        plan = stages.plan(parse(dockerfile, file=file), given, meant, platform)
        needed = plan.needed(target)
        _check_values(plan.dockerfile, needed)
        log = StepLog(progress)
        for name in sorted(given.keys() - plan.consumed_args - stages.PREDEFINED_ARGS - {reproducible.EPOCH_ARG}):
            log.tell_warning(f"the build argument {name} is used by no ARG")
        opening = secret_files.opened(secrets or {}, self._secrets_folder, sockets=bool(agents))
        with self._store.ingesting(), opening as files_of_secrets:
            scratch = self._store.layers.stage()
            try:
                job = Job(
                    store=self._store,
                    runner=self._runner,
                    plan=plan,
                    context=sources.context_tree(context),
                    build_args=given,
                    log=log,
                    secrets=files_of_secrets,
                    caches=CacheMounts.of(self._store.root),
                    scratch=scratch,
                    no_cache=no_cache,
                    no_cache_stages=frozenset(name.lower() for name in no_cache_stages),
                    pull=pull,
                    platform=platform,
                    run=run,
                    agents=agents,
                    named=meant,
                    epoch_s=reproducible.epoch_s(given.get(reproducible.EPOCH_ARG, "")),
                    fetch_image=self._fetch_image,
                )
                for name in cache_from:
                    self._learn_steps(job, name)
                info = self._export(job, build_stages(job, needed), dict(labels or {}), names)
            finally:
                files.remove_tree(scratch)
        return info

    def _learn_steps(self, job: Job, name: str) -> None:
        """Take an image's word for its steps, in this build alone; that one is not to be had is no error."""
        try:
            image = job.image(name)
        except ImageError as error:
            job.log.tell_warning(f"the image {name} gives no cache: {error}")
            return
        job.learned_steps.update(steps_of(self._store.document(image).history, image.diff_ids, image.chain_ids))

    def _export(self, job: Job, state: StageState, labels: Mapping[str, str], names: Sequence[Reference]) -> ImageInfo:
        """Make the last stage an image."""
        step = job.log.begin("exporting to image")
        config = replace(state.config, labels={**state.config.labels, **labels})
        if job.platform:  # as in BuildKit, also if the last stage starts from another platform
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
            step.output(f"naming to {name.familiar} done")
        step.done()
        return info


def _check_values(dockerfile: Dockerfile, needed: Sequence[stages.Stage]) -> None:
    """Refuse values that no variable and no image can make right, before the first step costs any time.

    Raises:
        DockerfileError: there is one.
    """
    for item in (item for stage in needed for item in stage.instructions):
        fail = partial(dockerfile.error, item.line)
        metadata.check(item, escape=dockerfile.escape, fail=fail)
        if not _NOT_LITERAL.intersection("".join(item.repeated.get("mount", ()))):
            mount_specs.read(item, "/", str, fail)
