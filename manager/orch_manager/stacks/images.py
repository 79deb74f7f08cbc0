"""Pins image references at deploy time, so that every node runs the same image.

The nodes that are trusted for its name are queried first. If none has the image, a node resolves it in its registry.
Only if that fails are the other nodes queried. Images from a registry are pinned by digest, and others by ID.
"""

import asyncio
import hashlib
import json
import shlex
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import Any, Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.state.image_platforms import Platforms, from_report, of_architecture, platforms_of, set_platforms
from orch_manager.state.image_sources import is_trusted, may_be_source, sources_first
from orch_model.images.image_mounts import image_mounts
from orch_model.images.references import can_pin, unambiguous
from orch_model.images.registries import DEFAULT_REGISTRY, registry_of
from orch_proto.node_pb2 import (
    ImageInspectCall,
    ImageResolveCall,
    ImageResolveResult,
    ImageSummary,
    NodeCall,
    RegistryLogin,
)
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NodeRole, TaskSpec
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable

#: How long a deploy waits for nodes to connect to the leader, for example after a restart or an election.
_ATTACH_WAIT_S: Final = 5.0
#: The shorter wait that applies if every image has been found. The missing nodes may have newer images, but may also be
#: down.
_NEWER_WAIT_S: Final = 1.0
_POLL_S: Final = 0.05
#: The timeout of a registry lookup, and how many nodes attempt the lookup, one after the other.
_REGISTRY_WAIT_S: Final = 15.0
_REGISTRY_NODES: Final = 2
_CONCURRENT_LOOKUPS: Final = 64


@dataclass(frozen=True, slots=True)
class Pin:
    """The exact image that a reference resolves to."""

    #: The image ID, or a registry reference with a digest.
    digest: str
    #: The platforms that the image supports. Empty if they are unknown.
    platforms: Platforms = ()
    #: The TCP ports that the image exposes. None unless they were looked up for a route.
    ports: frozenset[int] | None = None

    @staticmethod
    def from_task(spec: TaskSpec) -> Pin:
        """Returns the image digest and platforms that are recorded in a task spec."""
        return Pin(spec.container.image_digest, platforms_of(spec))

    def apply_to(self, spec: TaskSpec) -> None:
        """Records this pin's image digest and platforms in a task spec."""
        spec.container.image_digest = self.digest
        set_platforms(spec, self.platforms)


def pins_of(spec: TaskSpec) -> dict[str, Pin]:
    """Returns the pins of a task's own image and of the images that it mounts, by reference."""
    pins = {mount.source: Pin(mount.image.digest) for mount in image_mounts(spec.container)}
    pins[spec.container.image] = Pin.from_task(spec)
    return {reference: pin for reference, pin in pins.items() if pin.digest}


def apply_pins(pins: Mapping[str, Pin], spec: TaskSpec) -> None:
    """Writes the digests from `pins` into a task spec, for its own image and the images that it mounts.

    `pins` is keyed by image reference. An image without an entry is left unpinned.
    """
    pins.get(spec.container.image, Pin("")).apply_to(spec)
    for mount in image_mounts(spec.container):
        mount.image.digest = pins.get(mount.source, Pin("")).digest


@dataclass(slots=True)
class ResolvedImages:
    """The result of resolving the images of a deploy."""

    #: The pin for each image reference.
    pins: dict[str, Pin] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    #: The volumes that the images declare, by digest, as far as they were needed and could be read.
    volumes: Mapping[str, Sequence[str]] = field(default_factory=dict)


async def resolve_images(
    calls: NodeCallClient,
    policies: Mapping[str, str],
    *,
    what: str,
    existing: Mapping[str, Pin],
    running: Mapping[str, Pin] | None = None,
    offline: bool = False,
    credentials_for: Callable[[str], RegistryLogin | None] = lambda _image: None,
) -> ResolvedImages:
    """Pins image references to digests or image IDs, by querying nodes and registries.

    Args:
        calls: sends requests to nodes.
        policies: the pull_policy of each reference. `always` tries the registry first, and `never` skips it.
        what: the first part of error messages.
        existing: existing pins that need no lookup.
        running: the pins that are deployed now. They are the fallback, with a warning, if a registry does not respond.
        offline: skip registries. Their images keep their running pin or get a placeholder.
        credentials_for: returns the cluster's credentials for an image's registry.

    Raises:
        FailedPrecondition: an image was not found on any node or in its registry.
        Unavailable: no node is ready.
    """
    running = running or {}
    facts = ResolvedImages(pins=dict(existing))
    desired = sorted(policies.keys() - existing.keys())
    if not desired:
        return facts
    started_s = asyncio.get_running_loop().time()
    await _wait_for_nodes(calls, what)
    search = partial(_search, calls, running=running, started_s=started_s)
    found, all_attached = await search(desired, trusted=True)

    async def ask_other_nodes(references: list[str]) -> None:
        more, _ = await search(references, trusted=False)
        found.update(more)

    # No registry can supply these images, so the untrusted nodes are asked without trying a registry first.
    local = {key for key in desired if policies[key] == "never" or _known_id(key, running).startswith("sha256:")}
    await ask_other_nodes([reference for reference in sorted(local) if not found[reference]])
    never = [reference for reference in desired if not found[reference] and policies[reference] == "never"]
    if never:
        raise FailedPrecondition(
            what, f"image {never[0]} is on no node, and its pull_policy is never", _advice(never[0])
        )
    # An image that is only on untrusted workers must not shadow the one in the registry.
    doubtful = {key for key in desired if not found[key] or (found[key][0].unconfirmed and policies[key] != "never")}
    requested = [reference for reference in desired if reference in doubtful or policies[reference] == "always"]
    failures: dict[str, BaseException] = {}
    if offline:
        facts.pins.update({reference: running.get(reference, Pin("(not resolved)")) for reference in requested})
    else:
        responses = await in_batches(
            lambda key: resolve_in_registry(calls, key, what, credentials_for(key), running=running.get(key)),
            requested,
            return_exceptions=True,
        )
        failures = _pin_responses(facts, dict(zip(requested, responses, strict=True)), policies, running)
    await ask_other_nodes(sorted(failures.keys() - local))
    for reference in desired:
        if reference not in facts.pins:
            if not found[reference]:
                raise failures[reference]
            _pin_latest(facts, reference, found[reference], may_pull=policies[reference] != "never")
    built = [key for key in desired if found[key] and "@" not in facts.pins[key].digest and not _known_id(key, {})]
    facts.warnings += _skipped_sources(calls, built)
    if not all_attached and len(requested) < len(desired):
        facts.warnings.append("some nodes are not connected, so newer images on them were not considered")
    return facts


def _pin_responses(
    facts: ResolvedImages,
    responses: Mapping[str, ImageResolveResult | BaseException],
    policies: Mapping[str, str],
    running: Mapping[str, Pin],
) -> dict[str, BaseException]:
    """Adds the results of registry lookups to `facts.pins`, and returns the failed lookups' errors by reference.

    The caller may still find those images on a node. If a failed reference is already deployed, it keeps its running
    pin instead, with a warning. Otherwise, the error is raised if its pull policy is `always`.
    """
    failures = {}
    for reference, response in responses.items():
        if isinstance(response, ImageResolveResult):
            facts.pins[reference] = Pin(response.pinned_reference, from_report(response.platforms))
        elif isinstance(response, OrchError) and reference in running:
            facts.pins[reference] = running[reference]
            digest = running[reference].digest.rpartition("@")[2]
            facts.warnings.append(f"{response.why}; keeping the image that the stack runs, {digest[:19]}")
        elif policies[reference] == "always":
            raise response
        else:
            failures[reference] = response
    return failures


def _skipped_sources(calls: NodeCallClient, references: Sequence[str]) -> list[str]:
    """Returns a warning if a trusted node that is down may have a newer image under one of the `references`."""
    sources = (node for node in calls.down_nodes() if may_be_source(node))
    hosts = sorted(
        node.description.hostname for node in sources if any(is_trusted(calls.teams, node, key) for key in references)
    )
    if not hosts:
        return []
    return [
        f"images on nodes that are down were not considered ({', '.join(hosts[:5])}); build again if they are newer"
    ]


async def check_restorable(
    calls: NodeCallClient, restored: Iterable[TaskSpec], running: Iterable[TaskSpec], what: str
) -> None:
    """Refuses a rollback that needs a locally built or loaded image which no node has any more.

    This check runs before the rollback stops any task. Images that are pinned by a registry digest, or that the
    `running` specs use, are not checked.

    Raises:
        FailedPrecondition: no ready node has such an image.
    """
    present = {pin.digest for spec in running for pin in pins_of(spec).values()}
    wanted = {pin.digest: name for spec in restored for name, pin in pins_of(spec).items()}
    for digest in sorted(wanted.keys() - present):
        if "@" in digest:
            continue  # The image is from a registry, so a node can pull it again.
        try:
            await resolve_images(calls, {digest: "never"}, what=what, existing={})
        except FailedPrecondition as error:
            why = f"no ready node has the image {wanted[digest]} of that release ({digest[:19]})"
            raise FailedPrecondition(what, why, "load it again, or build and deploy that release anew") from error


async def in_batches[Image](
    look_up: Callable[[Image], Awaitable[Any]], references: Sequence[Image], *, return_exceptions: bool = False
) -> list[Any]:
    """Calls `look_up` for each reference, in concurrent batches, and returns the results in order.

    The batches are limited so that starting the calls does not stall the event loop. `return_exceptions` is as in
    `asyncio.gather`.
    """
    results: list[Any] = []
    for batch in batched(references, _CONCURRENT_LOOKUPS, strict=False):
        results += await asyncio.gather(*map(look_up, batch), return_exceptions=return_exceptions)
    return results


def _pin_latest(facts: ResolvedImages, reference: str, images: list[ImageSummary], *, may_pull: bool) -> None:
    """Pins `reference` to the most recently tagged of the `images` that the nodes have under that name.

    The pin goes into `facts`, with a warning if the nodes disagree or if no manager or registry confirms the image.
    """
    if "@" in reference and len({image.id for image in images}) > 1:
        # The digest is that of a multi-platform index. Pin the index, so that no node chooses one platform's image for
        # all the others.
        facts.pins[reference] = Pin(_pin(reference, ImageSummary()))
        return
    # Builds inherit their creation time from the build cache, so that time only breaks ties.
    latest = max(images, key=lambda image: (image.tagged_at_unix_ms, image.created_at_unix_ms, image.id))
    # A registry digest is preferred to the ID, because it also works on other platforms.
    # A node that received the image from a peer has only its ID, and must be able to pull the digest.
    pins = (_pin(reference, image) for image in images if image.id == latest.id)
    pin = max(pins, key=lambda pin: ("@" in pin) == may_pull)
    facts.pins[reference] = Pin(pin, () if "@" in pin else of_architecture(latest.platform.architecture))
    if any(image.id != latest.id and _pin(reference, image) != pin for image in images):
        facts.warnings.append(
            f"image {reference} differs between nodes: using {latest.id[:19]} from {latest.node_hostname}, "
            "which was built, pulled or tagged last according to the nodes' clocks; to choose another, run: "
            f"orch push --to-cluster --node NODE {shlex.quote(reference)}"
        )
    if latest.unconfirmed:
        facts.warnings.append(
            f"no manager or registry confirms image {reference}: using {latest.id[:19]} from worker "
            f"{latest.node_hostname}; build or load it again if you do not trust that node"
        )


def _pin(reference: str, image: ImageSummary) -> str:
    """Returns the identifier by which other nodes fetch an image: its registry digest, or else its ID.

    Nodes list an index before its manifests, so the first digest also works on other platforms.
    """
    repository = reference.partition("@")[0]
    if ":" in repository.rpartition("/")[2]:
        repository = repository.rpartition(":")[0]
    if image.loaded_origins and _may_pin_by_id(reference, image):
        return image.id
    if "@" in reference:
        # Keep the requested digest, which each node verifies itself. Another index that lists this image may also list
        # different images.
        return f"{repository}@{reference.partition('@')[2]}"
    pins = (name for name in image.references if name.startswith(f"{repository}@") and can_pin(reference, name))
    return next(pins, image.id)


def _may_pin_by_id(reference: str, image: ImageSummary) -> bool:
    """Returns whether a reference may be pinned to the ID of an image that was loaded from an archive.

    A tag always may. For a reference with a digest, the index and manifests that were loaded with the image must lead
    from that digest to the image's ID, because not even a trusted node may redefine a digest.
    """
    if "@" not in reference:
        return True
    documents = {f"sha256:{hashlib.sha256(raw).hexdigest()}": raw for raw in image.loaded_origins}
    pending = [reference.partition("@")[2]]
    try:
        while pending:
            document = json.loads(documents.pop(pending.pop(), b"{}"))
            if document.get("config", {}).get("digest") == image.id:
                return True
            pending += [entry["digest"] for entry in document.get("manifests", ())]
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        return False
    return False


async def resolve_in_registry(
    calls: NodeCallClient,
    reference: str,
    what: str,
    login: RegistryLogin | None,
    *,
    running: Pin | None = None,
    with_config: bool = False,
) -> ImageResolveResult:
    """Asks a node to resolve an image reference to a digest in its registry.

    A lookup with a `login` goes only to manager nodes, which have the credentials anyway. With `with_config`, the
    result includes the image's exposed ports and volumes. Otherwise it includes the image's platforms, unless the
    `running` pin already has them for the same digest.

    Raises:
        FailedPrecondition: the image does not exist, or the registry is unreachable.
    """
    call = NodeCall(image_resolve=ImageResolveCall(reference=reference, login=login, with_config=with_config))
    call.image_resolve.describe = not with_config
    if running and running.platforms:
        call.image_resolve.known_digest = running.digest.partition("@")[2]
    reason = "no node could reach its registry"
    nodes = [node for node in calls.ready_nodes() if login is None or node.role == NodeRole.NODE_ROLE_MANAGER]
    # Ask managers first, because a compromised worker could answer with any digest.
    nodes.sort(key=lambda node: node.role != NodeRole.NODE_ROLE_MANAGER)
    for node in nodes[:_REGISTRY_NODES]:
        try:
            result = await calls.ask(node.id, call, timeout_s=_REGISTRY_WAIT_S)
        except OrchError as error:
            reason = error.why
            continue
        if result.HasField("image_resolve") and can_pin(reference, result.image_resolve.pinned_reference):
            return result.image_resolve
        reason = " ".join(result.error.message.split()) or "no reason given"
        if result.error.code == "NOT_FOUND":
            break
    # A node's answer already ends with advice. Suggest a build only for a name without a registry, which may be meant
    # as a local image.
    advice = _advice(reference) if registry_of(reference) == DEFAULT_REGISTRY else ""
    raise FailedPrecondition(what, f"cannot find image {reference}: {reason}", advice)


async def read_config_on_nodes(calls: NodeCallClient, digest: str, key: str) -> list[str] | None:
    """Returns the entries of a `key` in a pinned image's OCI configuration, such as its "Volumes".

    Returns None if no ready node has the image, or if its configuration is malformed.
    """
    call = NodeCall(image_inspect=ImageInspectCall(reference=digest))
    async for answers in calls.call_in_waves(sources_first(calls.ready_nodes()), call):
        if found := [answer.result.image_inspect for answer in answers if answer.result.HasField("image_inspect")]:
            config_json = min(found, key=lambda item: item.image.unconfirmed).config_json
            with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
                return [str(entry) for entry in json.loads(config_json)["config"].get(key) or ()]
    return None


def _advice(reference: str) -> str:
    return f"if it is your own image, build it: orch build -t {shlex.quote(reference)} DIRECTORY"


async def _wait_for_nodes(calls: NodeCallClient, what: str) -> None:
    deadline_s = asyncio.get_running_loop().time() + _ATTACH_WAIT_S
    while not calls.ready_nodes():
        if asyncio.get_running_loop().time() >= deadline_s:
            raise Unavailable(what, "no node is ready to look up images", "check orch node ls and try again")
        await asyncio.sleep(_POLL_S)


async def _search(
    calls: NodeCallClient, references: Sequence[str], *, running: Mapping[str, Pin], started_s: float, trusted: bool
) -> tuple[dict[str, list[ImageSummary]], bool]:
    """Searches the nodes for images, and waits briefly for nodes that have not connected to the leader yet.

    If `trusted` is set, it asks the nodes that are trusted for each image's name, and otherwise the remaining nodes.
    Returns the images found for each reference, and whether all the relevant nodes were connected.
    """

    def concerned(nodes: list[Node]) -> list[Node]:
        return [node for node in nodes if not trusted or may_be_source(node)]

    def to_ask(nodes: list[Node], reference: str) -> list[Node]:
        name = unambiguous(reference)
        return [node for node in nodes if is_trusted(calls.teams, node, name) == trusted]

    async def find(nodes: list[Node], reference: str) -> list[ImageSummary]:
        return await _find(calls, to_ask(nodes, reference), reference)

    found: dict[str, list[ImageSummary]] = {reference: [] for reference in references}
    asked: set[str] = set()
    while references:
        # Nodes that are still connecting to a new leader may have images that the others lack.
        absent = concerned(calls.unattached_nodes())
        nodes = [node for node in concerned(calls.ready_nodes()) if node.id not in asked]
        asked.update(node.id for node in nodes)
        images = await in_batches(partial(find, nodes), references)
        for reference, more in zip(references, images, strict=True):
            found[reference] += more
        is_complete = not any(to_ask(absent, reference) for reference in references)
        waited_s = asyncio.get_running_loop().time() - started_s
        limit_s = _NEWER_WAIT_S if all(found.values()) else _ATTACH_WAIT_S
        if is_complete or waited_s >= limit_s:
            if not trusted:
                found = {reference: _known_or_all(reference, found[reference], running) for reference in found}
            return found, is_complete
        await asyncio.sleep(_POLL_S)
    return found, True


async def _find(calls: NodeCallClient, nodes: Sequence[Node], reference: str) -> list[ImageSummary]:
    """Asks nodes for the image that each has under a reference, and returns the valid answers.

    If the reference is an image ID, the search stops once it is found, because an ID means the same image everywhere.
    """
    name = unambiguous(reference)
    call = NodeCall(image_inspect=ImageInspectCall(reference=name))
    images = []
    async for responses in calls.call_in_waves(nodes, call):
        claimed = (response.result.image_inspect.image for response in responses)
        images += [each for each in claimed if _may_answer(reference, each)]
        if any(image.id == name for image in images):
            break
    return images


def _may_answer(reference: str, image: ImageSummary) -> bool:
    # A reference with a digest needs no check here, because `_pin` keeps its digest from being replaced.
    return image.id.startswith("sha256:") and ("@" in reference or can_pin(reference, _pin(reference, image)))


def _known_id(reference: str, running: Mapping[str, Pin]) -> str:
    name = unambiguous(reference)
    return name if name.startswith("sha256:") else running.get(reference, Pin("")).digest


def _known_or_all(reference: str, images: list[ImageSummary], running: Mapping[str, Pin]) -> list[ImageSummary]:
    """Narrows the `images` that untrusted nodes have reported to those with the expected ID.

    The expected ID is the reference itself if that is an ID, and otherwise the running pin. If no image has that ID,
    all `images` are returned.
    """
    known_id = _known_id(reference, running)
    known = (image for image in images if image.id == known_id)
    return [
        ImageSummary(id=each.id, platform=each.platform, loaded_origins=each.loaded_origins) for each in known
    ] or images
