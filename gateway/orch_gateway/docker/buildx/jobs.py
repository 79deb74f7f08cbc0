"""Tracks a buildx job, which is one build that is spread over several gRPC calls.

buildx opens the job (``Control.Solve``), follows its progress (``Status``), asks for the Dockerfile to be built
(``LLBBridge.Solve``), and finally reports the outcome (``Return``).
"""

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator
from contextlib import closing

from orch import AlreadyExists, Build, BuildResult, FailedPrecondition, InvalidArgument
from orch_gateway.backend import Backend
from orch_gateway.docker.buildx.clients import BuildxClient, Repeats
from orch_gateway.docker.buildx.limits import waiting_for
from orch_gateway.docker.buildx.options import IMAGE_CONFIG, translate, unsupported
from orch_gateway.docker.buildx.progress import JobProgress
from orch_gateway.docker.buildx.source import BuildxSource
from orch_model.access.image_scope import tagged_name
from orch_model.builds.spec import IMAGE
from orch_proto import buildkit_pb2 as buildkit
from orch_proto import defaults
from orch_support.clock import now_unix_ms


class Job:
    """One build of buildx: the state that its gRPC calls share. The calls may arrive in any order."""

    def __init__(self, backend: Backend, client: BuildxClient, pushed: Repeats) -> None:
        self._pushed = pushed
        self._backend = backend
        self._client = client
        self._request = buildkit.SolveRequest()
        self._opened = asyncio.Event()
        self._followed = asyncio.Event()
        self._returned = asyncio.Event()
        self._has_started = False
        self._error = ""
        self._response: dict[str, str] = {}
        self.progress = JobProgress()

    @property
    def _has_output(self) -> bool:
        return bool(self._request.exporter or self._request.exporters)

    async def solve(self, request: buildkit.SolveRequest) -> buildkit.SolveResponse:
        """Opens the job, waits until buildx ends it, and returns the built image's digests and names."""
        if self._opened.is_set():
            raise AlreadyExists("cannot open a job", "its ID is in use")
        self._request = request
        self._opened.set()
        if request.frontend or request.HasField("definition"):
            self._error = str(unsupported("a client other than buildx"))
            self._returned.set()
        try:
            await self._returned.wait()
            async with waiting_for("it to read the progress"):
                # A ``Status`` call that came after the job's end would not find the job, and would wait for it.
                await self._followed.wait()
        finally:
            self.progress.close()
        if self._error:
            raise FailedPrecondition(self._error)
        if self._has_output and not self._response:
            raise unsupported("a build graph")
        return buildkit.SolveResponse(exporter_response=self._response)

    def follow(self) -> AsyncIterator[buildkit.StatusResponse]:
        """Returns the job's progress updates, and records that buildx has started to read them."""
        self._followed.set()
        return self.progress.updates()

    async def end(self, request: buildkit.ReturnRequest) -> None:
        """Ends the job when buildx calls ``Return``, and records the error that buildx reports, if any."""
        await self._wait_until_open()
        if request.HasField("error"):
            self._error = request.error.message or "buildx has reported an error"
        self._returned.set()

    async def build(self, request: buildkit.FrontendSolveRequest) -> buildkit.FrontendSolveResponse:
        """Builds the job's Dockerfile with orch's builder, and tags or pushes the image as requested."""
        await self._wait_until_open()
        # Without a frontend, this is a build graph for `StatFile`, which needs no real result.
        if not request.frontend:
            return buildkit.FrontendSolveResponse(result=_result("scratch"))
        build = translate(self._request, request)
        if self._has_started:
            raise AlreadyExists("cannot build the image", "its job has a build already")
        self._has_started = True
        # This can happen with --push too: bake does not push a base target unless the command names it.
        if len(build.platforms) > 1 and not build.push:
            what = f"cannot build for {', '.join(build.platforms)} without pushing"
            why = "a node stores an image for one platform only, even as the base of another target"
            advice = "add --push; for a base, give it a tag and name it too: docker buildx bake --push BASE TARGET"
            raise InvalidArgument(what, why, advice)
        if not self._has_output:
            await self.progress.warn("no output was requested, so the image gets no name")
        builds = self._client.limits.builds
        if builds.locked():
            await self.progress.start(None, f"[internal] wait until fewer than {defaults.BUILDX_BUILDS} builds run")
        async with builds:
            await self.progress.complete(None)
            result = await self._run(build, request)
        self._response = {
            "containerimage.digest": result.digest or result.image_id,
            "containerimage.config.digest": result.image_id,
            "image.name": ",".join(build.tags),
        }
        reference = result.image_id
        if self._runs_anywhere(build):
            reference = f"{build.tags[0]}@{result.digest}"
            self._expect_repeats(build)
        return buildkit.FrontendSolveResponse(result=_result(reference))

    def _expect_repeats(self, build: Build) -> None:
        # Only an old buildx repeats the push. No request carries its version, but only the versions that leave the push
        # to the daemon send this option.
        if not any("prefer-image-digest" in exporter.attrs for exporter in self._request.exporters):
            for name in map(tagged_name, build.tags):
                self._pushed["push", name] = self._pushed["inspect", name] = now_unix_ms()

    async def _run(self, build: Build, request: buildkit.FrontendSolveRequest) -> BuildResult:
        backend, client = self._backend, self._client
        source = BuildxSource(
            build,
            request.frontend_opt,
            await client.session(self._request.session),
            find_session=client.session,
            progress=self.progress,
        )
        with closing(source):
            await backend.bypass_leaderless_manager()
            node_id = "" if self._runs_anywhere(build) else await backend.node_id()
            return await backend.client.images.build(build, source=source, node=node_id, on_event=self.progress.report)

    async def _wait_until_open(self) -> None:
        async with waiting_for("it to open the job"):
            await self._opened.wait()

    def _runs_anywhere(self, build: Build) -> bool:
        """Returns whether any node may run the build, because the image is only tagged in a registry."""
        return build.push and bool(build.platforms or self._backend.principal.team)


def _result(reference: str) -> buildkit.Result:
    """Returns a BuildKit result whose build graph consists only of the image `reference`.

    buildx validates the graph, and passes the metadata on to the targets that depend on this target.
    """
    image = buildkit.Op(source=buildkit.SourceOp(identifier=IMAGE + reference)).SerializeToString()
    digest = f"sha256:{hashlib.sha256(image).hexdigest()}"
    last = buildkit.Op(inputs=[buildkit.Input(digest=digest)]).SerializeToString()
    definition = buildkit.Definition(ops=[image, last], metadata={digest: buildkit.Empty()})
    metadata = {IMAGE_CONFIG: json.dumps({"reference": reference}).encode()}
    return buildkit.Result(ref=buildkit.Ref(id=digest, definition=definition), metadata=metadata)
