"""State shared by the steps of a running build."""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path

from orch_builder.cache.cache_mounts import CacheMounts
from orch_builder.containers.runner import Output, RunSettings, StepRunner
from orch_builder.errors import BuildError, StageStopped
from orch_builder.inputs.contexts import BuildContext
from orch_builder.inputs.secret_files import SecretFiles
from orch_builder.inputs.sources import SourceTree, context_tree
from orch_builder.inputs.ssh_agents import SshAgents
from orch_builder.steps.imported_steps import ImportedSteps
from orch_builder.steps.progress import StepLog
from orch_builder.steps.state import StageState
from orch_images.errors import ImageError, ImageNotFound
from orch_images.layers.merged import MergedTree
from orch_images.model import ImageInfo
from orch_images.selection import select
from orch_images.store import ImageStore
from orch_model.access.image_scope import tagged_name
from orch_model.builds.dockerfile.parser import Instruction
from orch_model.builds.dockerfile.stages import BuildPlan, Stage
from orch_model.builds.expand import ExpansionError, expand, expand_text
from orch_model.images.platforms import PORTABLE
from orch_model.images.references import unambiguous

#: Pulls an image, given its name and platform, or raises ImageError. Returns the name under which the image was stored,
#: or None if that is the given name.
type FetchImage = Callable[[str, str], str | None]


@dataclass(frozen=True, slots=True)
class PreparedStep:
    """A build step that changes files: the inputs to its cache key, and a function that writes its layer."""

    key: Mapping[str, object]
    #: Writes the layer to the `diff` subdirectory of the step's directory. Its arguments are that directory, the lower
    #: layers' directories and a callback for output.
    write: Callable[[Path, tuple[str, ...], Output], None]
    #: Whether the files carry the client's timestamps, which differ between clients.
    has_client_times: bool = False


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """The build context, stage or image that a COPY or a mount reads from."""

    tree: SourceTree
    #: The chain ID of the top layer. It is None for a build context, and "" for a stage or image without layers.
    chain_id: str | None
    is_context: bool


@dataclass(slots=True)
class Job:
    """The options, resources and stage results of one running build, shared between its threads."""

    store: ImageStore
    runner: StepRunner
    plan: BuildPlan
    context: SourceTree
    build_args: Mapping[str, str]
    log: StepLog
    secrets: SecretFiles
    caches: CacheMounts
    #: A staging directory for downloads and temporary files.
    scratch: Path
    agents: SshAgents
    imported_steps: ImportedSteps
    #: Named contexts: each is a directory or an image name.
    named: Mapping[str, BuildContext | str] = field(default_factory=dict)
    #: Whether the contexts have only the paths that the Dockerfile itself reads.
    is_partial: bool = False
    no_cache: bool = False
    #: Stages that ignore the cache.
    no_cache_stages: frozenset[str] = frozenset()
    #: Whether to pull images even if they exist locally.
    pull: bool = False
    #: The target platform; empty for this node's own.
    platform: str = ""
    run: RunSettings = field(default_factory=RunSettings)
    #: Whether to behave as Docker's classic builder: stages run in order, and every instruction is a cached step.
    classic: bool = False
    #: Whether only `imported_steps` may be reused, as in a classic build with --cache-from.
    only_imported: bool = False
    epoch_s: int | None = None
    fetch_image: FetchImage | None = None
    #: Fetches an image that is in no registry from another node. Returns its ID, or "" if there is none.
    fetch_base: Callable[[str], str] = lambda _name: ""
    node_name: str = "this node"
    #: Receives the name and ID of each image that the build refers to by tag and that did not come from a registry.
    on_local_base: Callable[[str, str], None] = lambda _name, _image_id: None
    stop: threading.Event = field(default_factory=threading.Event)
    #: The stages that have been started, by index.
    stages: dict[int, Future[StageState]] = field(default_factory=dict)
    #: Yields the last-used time for each step. The times decrease, so that `StepCache` evicts later steps first.
    uses_ns: Iterator[int] = field(default_factory=lambda: itertools.count(time.time_ns(), -1))
    _fetching: threading.Lock = field(default_factory=threading.Lock)
    #: The local name of each image that this build has pulled, by name and platform.
    _pulled: dict[tuple[str, str], str] = field(default_factory=dict)
    #: The result of `fetch_base` for each name, cached so that all stages use the same image.
    _bases: dict[str, str] = field(default_factory=dict)

    def expanded(self, state: StageState, item: Instruction, word: str, *, is_text: bool = False) -> str:
        """Returns an argument of a Dockerfile instruction with its ENV and ARG variables expanded.

        With `is_text`, which is for heredocs and the JSON form, quotes are kept.

        Raises:
            DockerfileError: the argument is malformed.
        """
        expander = expand_text if is_text else expand
        try:
            return expander(word, state.variables, escape=self.plan.dockerfile.escape)
        except ExpansionError as error:
            raise self.plan.dockerfile.error(item.line, f"{item.keyword}: {error}") from error

    def result_of(self, index: int) -> StageState:
        """Waits for an earlier stage of the build to finish, and returns its final state.

        The thread pool starts the stages in order, so this cannot deadlock.

        Raises:
            StageStopped: the earlier stage has failed.
        """
        if self.stages[index].exception():
            raise StageStopped("another build step failed")
        return self.stages[index].result()

    def lower_dirs(self, state: StageState) -> tuple[str, ...]:
        """Returns the directories of a stage's layers, topmost first."""
        return self.store.lower_dirs_of(state.chain_ids)

    def image(self, name: str, platform: str = "") -> ImageInfo:
        """Returns the image that a `FROM` or `from=` names, fetching it first if necessary.

        `platform` overrides the build's platform.

        Raises:
            ImageNotFound: the image is missing and this build cannot pull.
            ImageError: the pull failed.
        """
        # A named context whose name has a tag replaces that image, however the Dockerfile spells its name.
        replacement = None if "@" in name else self.named.get(tagged_name(name).lower())
        name = unambiguous(replacement if isinstance(replacement, str) else name)
        image = self._find_image(name, platform or self.platform or PORTABLE)
        if not image.id.startswith(name) and not any("@" in known for known in image.references):
            self.on_local_base(name, image.id)
        return image

    def _find_image(self, name: str, platform: str) -> ImageInfo:
        if name.startswith("sha256:"):  # An image cannot be pulled by its ID, so even --pull uses the local store.
            try:
                return select(self.store, name, platform)
            except ImageNotFound as error:
                return self._local_substitute(name, error)
        with self._fetching:
            if self.fetch_image is None:
                try:
                    return select(self.store, name, platform)
                except ImageNotFound as error:
                    raise ImageNotFound(
                        f"{error} (this build uses only local base images and does not pull)"
                    ) from error
            stored = name if self.pull else self._stored_name(name)
            if not self.pull or (name, platform) in self._pulled:  # With --pull, a build pulls each image once.
                with contextlib.suppress(ImageNotFound):
                    return select(self.store, self._pulled.get((name, platform), stored), platform, best_only=True)
            try:
                local_name = self.fetch_image(name, platform) or name
            except ImageError as error:
                if self.pull:
                    raise
                return self._local_substitute(stored, error)
            self._pulled[name, platform] = local_name
            return select(self.store, local_name, platform)

    def _stored_name(self, name: str) -> str:
        """Returns the name or ID under which to look up a base image in this node's store.

        If the node has no image with this name, tries to fetch it from another node. Such a copy has no name, so its ID
        is returned. In all other cases the name is returned unchanged.
        """
        if name not in self._bases:
            with contextlib.suppress(ImageNotFound):
                self.store.resolve(name)
                return name
            self._bases[name] = self.fetch_base(name)
        return self._bases[name] or name

    def _local_substitute(self, name: str, pull_error: ImageError) -> ImageInfo:
        """Returns the local image with this name, whatever its platform, after a pull has failed.

        As in BuildKit, this causes a warning. If there is no such image, raises `pull_error`, with advice added if the
        name may be that of the user's own image.
        """
        try:
            image = self.store.resolve(name)
        except ImageNotFound:
            if "/" in name or name.startswith("sha256:"):
                raise pull_error from None
            remedy = "ask an admin to load it" if self.store.scope.refusal(name) else "build or load it"
            advice = f"if it is your own image, {remedy} on {self.node_name}, where this build ran"
            raise ImageError(f"{pull_error}; {advice}") from pull_error
        self.log.emit_warning(f"using the local {name}, which is for {image.config.platform}: {pull_error}")
        return image

    def origin(self, name: str, stage: Stage) -> SourceLocation:
        """Returns the build context, earlier stage or image that `from=name` refers to in a stage.

        An empty name means the main build context.

        Raises:
            ImageError: the image is unavailable.
            BuildError: the named stage has not been built.
        """
        if not name:
            return SourceLocation(self.context, None, is_context=True)
        named_context = self.named.get(name.lower())
        if isinstance(named_context, BuildContext):
            return SourceLocation(context_tree(named_context), None, is_context=True)
        name = named_context or name
        earlier = self.plan.earlier(name, stage)
        if earlier:
            if earlier.index not in self.stages:
                raise BuildError(
                    f"from={name}: the stage {earlier.label} is not built before this one; name it without variables"
                )
            chains = self.result_of(earlier.index).chain_ids
            label = f"the stage {earlier.label}"
        else:
            chains = self.image(name, stage.platform).chain_ids
            label = f"the image {name}"
        remembered = self.store.layers.remembered_digests(chains[-1]) if chains else None
        tree = SourceTree(MergedTree(self.store.lower_dirs_of(chains)), label=label, remembered=remembered)
        return SourceLocation(tree, chains[-1] if chains else "", is_context=False)
