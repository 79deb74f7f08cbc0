"""Pushes a build's image and shared cache to registries. See decision 106.

A multi-platform build has one run for each platform. Each run pushes its manifests by digest, and the last run tags an
index of them all.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial

from orch_builder.cache.watchdog import Watchdog
from orch_builder.errors import BuildError
from orch_builder.inputs.request import BuildRequest
from orch_builder.steps.imported_steps import FindLogin
from orch_builder.steps.progress import StepLog, StepProgress
from orch_builder.steps.state import StageState, steps_from_history
from orch_images import manifests
from orch_images.errors import ImageError, NotPermitted
from orch_images.host_platform import parse_platform
from orch_images.manifests import Descriptor
from orch_images.model import ConfigDocument, ImageInfo, write_config
from orch_images.registry.credentials import Login
from orch_images.registry.errors import RegistryDenied
from orch_images.registry.push import Pusher, anyone_may_push, push_target
from orch_images.store import ImageStore

_NOT_PERMITTED = "only a manager can record the push in its audit log; build through a manager"


class Publisher:
    """Pushes the image and the shared caches of one build run, which covers one platform, to registries.

    Args:
        store: the store that has the layers.
        request: says what to push, and what the runs for earlier platforms have pushed.
        permitted: the names that the build may push to, which the audit log has recorded.
        find_login: returns the credentials for a name. For a team, they must be the client's own.

    Raises:
        ImageError: the image cannot be pushed under one of its names.
    """

    def __init__(
        self, store: ImageStore, request: BuildRequest, permitted: Collection[str], find_login: FindLogin
    ) -> None:
        self._store = store
        self._request = request
        self._permitted = permitted
        self._find_login = find_login
        self._targets = {name: push_target(name) for name in request.push}
        self._logins: dict[str, Login | None] = {}
        for name in self._targets:
            try:
                self._logins[name] = self._authorize(name)
            except NotPermitted as error:
                raise NotPermitted(f"cannot push {name}: {error}") from error
        #: The manifests that each name's index will list: those of the earlier runs, followed by those of this run.
        self._manifests = {name: _descriptors(entries) for name, entries in request.earlier.items()}
        self._digest = ""

    @property
    def result(self) -> Mapping[str, object]:
        """The fields that describe the pushes in the RESULT frame that the client receives.

        `digest` is the digest of the tagged image, or "". `manifests` has the descriptors pushed so far, by name.
        """
        listed = {name: [*map(manifests.descriptor_json, each)] for name, each in self._manifests.items()}
        return {"digest": self._digest, "manifests": listed}

    def publish(self, log: StepLog, image: ImageInfo, stages: Sequence[StageState]) -> None:
        """Pushes the built image and the shared caches to their registries.

        Call it inside `ImageStore.ingesting`.

        Args:
            log: receives the progress, and a warning for each cache that cannot be written.
            image: the built image.
            stages: the stages that were built, the target stage first.

        Raises:
            ImageError: the image cannot be pushed.
        """
        if self._targets:
            step = log.start_step("pushing to the registry")
            try:
                with self._explaining_denials():
                    self._push_image(image, step)
            except ImageError as error:
                step.failed(str(error))
                raise
            step.done()
        for name in self._request.cache_to:
            step = log.start_step(f"exporting the cache to {name}")
            try:
                with self._explaining_denials():
                    self._write_cache(name, stages, step.output)
            except (BuildError, ImageError, OSError) as error:
                step.output("the cache was not written")
                log.emit_warning(f"cannot write the cache {name}: {error}")
            step.done()

    def _authorize(self, name: str) -> Login | None:
        """Checks that the caller may push under a name, and returns the login to use, or None for the node's.

        A team may push only with its own login, to a registry that requires one, so that the registry decides what the
        team can write. With the node's credentials or network access, a team could overwrite the images and caches of
        others.

        Raises:
            NotPermitted: the caller may not push under that name.
        """
        if name not in self._permitted:
            raise NotPermitted(_NOT_PERMITTED)
        login = self._find_login(name)
        if self._store.scope.team:
            target = push_target(name)
            if login is None:
                raise NotPermitted(f"a team pushes only with its own login; run: docker login {target.registry}")
            if Watchdog().run(partial(anyone_may_push, target)):
                raise NotPermitted(
                    f"the registry {target.registry} lets this node write without a login, so only administrators "
                    "may push there; use a registry that requires one"
                )
        return login

    @contextmanager
    def _explaining_denials(self) -> Iterator[None]:
        """Rewrites a `RegistryDenied` error in a team's build so that it advises `docker login`.

        The usual advice is to log the cluster in to the registry, but a team cannot push with the cluster's
        credentials.
        """
        try:
            yield
        except RegistryDenied as error:
            if not self._store.scope.team:
                raise
            advice = "use docker login with a user who has it, or correct the name"
            raise RegistryDenied(f"the registry has denied write access to your login; {advice}") from error

    def _push_image(self, image: ImageInfo, step: StepProgress) -> None:
        """Pushes the built image under each requested name. Only the last platform's run sets the tags.

        Everything is uploaded to every repository before any tag is set, so that no tag changes if an upload fails.
        """
        config_raw = self._store.config_raw(image)
        with ExitStack() as pushers:
            uploaded = []
            for name, target in self._targets.items():
                pusher = pushers.enter_context(closing(Pusher(self._store, target, step.output, self._logins[name])))
                raw, kind = pusher.upload(config_raw)
                listed = self._manifests.setdefault(name, [])
                listed.append(replace(pusher.put(raw, kind), platform=image.config.platform))
                if len(listed) > 1:
                    raw, kind = manifests.write_index(listed), manifests.OCI_INDEX
                uploaded.append((target, pusher, raw, kind))
            if not self._request.is_last:
                return
            for target, pusher, raw, kind in uploaded:
                digest = pusher.put(raw, kind, is_tagged=True).digest
                self._digest = self._digest or digest
                step.output(f"pushed {target.familiar}@{digest}")
                self._store.announce("push", image, target)

    def _write_cache(self, name: str, stages: Sequence[StageState], progress: Callable[[str], None]) -> None:
        login = self._authorize(name)
        target = push_target(name)
        if target in self._targets.values():
            raise NotPermitted("it would replace the image with that name; give the cache its own tag")
        watchdog = Watchdog()

        def on_layer(_line: str) -> None:
            watchdog.renew()

        with closing(Pusher(self._store, target, on_layer, login, on_transfer=watchdog.count_upload)) as pusher:
            listed = self._manifests.get(name, []) + watchdog.run(partial(self._upload_stages, pusher, stages))
            self._manifests[name] = listed
            if self._request.is_last:
                index = manifests.write_index(listed)
                digest = Watchdog().run(partial(pusher.put, index, manifests.OCI_INDEX, is_tagged=True)).digest
                progress(f"pushed {target.familiar}@{digest}")

    def _upload_stages(self, pusher: Pusher, stages: Sequence[StageState]) -> list[Descriptor]:
        """Uploads the build's stages as images for a shared cache, and returns their manifests' descriptors.

        The target stage is always uploaded, and the other stages only if they have cacheable steps.
        """
        platform = parse_platform(self._request.platform)
        target, *others = stages
        with_steps = [stage for stage in others if steps_from_history(stage.history, stage.diff_ids, stage.chain_ids)]
        listed = []
        for stage in (target, *with_steps):
            config_raw = write_config(ConfigDocument(stage.config, stage.diff_ids, stage.history, stage.created))
            # A stage that cross-compiles runs on another platform, but is listed under the one that it builds for.
            listed.append(replace(pusher.put(*pusher.upload(config_raw)), platform=platform))
        return listed


def _descriptors(entries: Sequence[object]) -> list[Descriptor]:
    return list(filter(None, map(manifests.index_entry, entries)))
