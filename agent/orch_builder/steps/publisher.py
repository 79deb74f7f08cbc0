"""Pushes the image and the shared cache of a run to registries. See decision 106."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, closing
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
from orch_images.registry.push import Pusher, push_target
from orch_images.store import ImageStore

_NOT_PERMITTED = "only administrators may push; ask an admin, or if you are one, build through a manager"


class Publisher:
    """The pushes of one run.

    Args:
        store: has the layers.
        request: says what to push, and what the earlier runs have pushed.
        permitted: the names to which the caller may push.
        find_login: returns the credentials for a name.

    Raises:
        InvalidReference, NotPermitted: the image cannot be pushed under one of its names.
    """

    def __init__(
        self, store: ImageStore, request: BuildRequest, permitted: Collection[str], find_login: FindLogin
    ) -> None:
        self._store = store
        self._request = request
        self._permitted = permitted
        self._find_login = find_login
        if denied := [name for name in request.push if name not in permitted]:
            raise NotPermitted(f"cannot push {denied[0]}: {_NOT_PERMITTED}")
        self._targets = {name: push_target(name) for name in request.push}
        #: What each name is to list: the manifests of the earlier runs, and then those of this one.
        self._manifests = {name: _descriptors(entries) for name, entries in request.earlier.items()}
        self._digest = ""

    @property
    def result(self) -> Mapping[str, object]:
        """The fields that the pushes add to the RESULT frame."""
        listed = {name: [*map(manifests.descriptor_json, each)] for name, each in self._manifests.items()}
        return {"digest": self._digest, "manifests": listed}

    def publish(self, log: StepLog, image: ImageInfo, stages: Sequence[StageState]) -> None:
        """Pushes the image and writes the caches. Call it inside `ImageStore.ingesting`.

        Args:
            log: receives the progress, and a warning for each cache that cannot be written.
            image: the result of the run.
            stages: the stages that it has built, the target first.

        Raises:
            ImageError: the image cannot be pushed.
        """
        if self._targets:
            step = log.start_step("pushing to the registry")
            try:
                self._push_image(image, step)
            except ImageError as error:
                step.failed(str(error))
                raise
            step.done()
        for name in self._request.cache_to:
            step = log.start_step(f"exporting the cache to {name}")
            try:
                self._write_cache(name, stages, step.output)
            except (BuildError, ImageError, OSError) as error:
                log.emit_warning(f"cannot write the cache {name}: {error}")
            step.done()

    def _push_image(self, image: ImageInfo, step: StepProgress) -> None:
        """Uploads everything to every repository first, so that no name changes if an upload fails."""
        config_raw = self._store.config_raw(image)
        with ExitStack() as pushers:
            uploaded = []
            for name, target in self._targets.items():
                pusher = pushers.enter_context(
                    closing(Pusher(self._store, target, step.output, self._find_login(name)))
                )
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
        if name not in self._permitted:
            raise NotPermitted(_NOT_PERMITTED)
        target = push_target(name)
        if target in self._targets.values():
            raise NotPermitted("it would replace the image with that name; give the cache its own tag")
        watchdog = Watchdog()

        def on_layer(_line: str) -> None:
            watchdog.renew()

        login = self._find_login(name)
        with closing(Pusher(self._store, target, on_layer, login, on_transfer=watchdog.count_upload)) as pusher:
            listed = self._manifests.get(name, []) + watchdog.run(partial(self._upload_stages, pusher, stages))
            self._manifests[name] = listed
            if self._request.is_last:
                index = manifests.write_index(listed)
                digest = Watchdog().run(partial(pusher.put, index, manifests.OCI_INDEX, is_tagged=True)).digest
                progress(f"pushed {target.familiar}@{digest}")

    def _upload_stages(self, pusher: Pusher, stages: Sequence[StageState]) -> list[Descriptor]:
        """Uploads an image for the target and for each other stage that has steps."""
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
