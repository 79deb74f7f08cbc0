"""Which image a reference names, asked of the nodes: a deploy runs what was there when it was made, everywhere.

What is on no node is looked up in its registry, by one of the nodes, and pinned to the digest found there; the nodes
that run it pull that. What came from a registry is pinned in the same way, what was built or loaded by its own id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_model.image_mounts import image_mounts
from orch_proto.node_pb2 import ImageInspectCall, ImageResolveCall, ImageSummary, NodeCall, RegistryLogin
from orch_proto.specs_pb2 import NodeRole, TaskSpec
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable

#: How long a deploy waits for nodes to attach, as after a restart of the manager, or a change of leader.
_ATTACH_WAIT_S: Final = 5.0
#: How long it waits for them if every image was found. They may have newer ones, but they may also be dead.
_NEWER_WAIT_S: Final = 1.0
_POLL_S: Final = 0.02
#: How long a node may take to ask a registry, and how many nodes are asked to, one after the other.
_REGISTRY_WAIT_S: Final = 15.0
_REGISTRY_NODES: Final = 2


@dataclass(frozen=True, slots=True)
class Pin:
    """The very image that a reference means."""

    #: Digest of the image's configuration, or its name in a registry with a digest.
    digest: str
    #: The only kind of machine that can run it; empty: each finds its own by the digest.
    architecture: str = ""

    @staticmethod
    def of(spec: TaskSpec) -> Pin:
        """What a task is pinned to."""
        return Pin(spec.container.image_digest, spec.placement.image_architecture)

    def put_on(self, spec: TaskSpec) -> None:
        """Have a task run this."""
        spec.container.image_digest = self.digest
        if self.architecture or spec.placement.image_architecture:
            spec.placement.image_architecture = self.architecture


def pins_of(spec: TaskSpec) -> dict[str, Pin]:
    """Returns the pins of a task's own image and of the images that it mounts, by reference."""
    pins = {mount.source: Pin(mount.image.digest) for mount in image_mounts(spec.container)}
    pins[spec.container.image] = Pin.of(spec)
    return {reference: pin for reference, pin in pins.items() if pin.digest}


def apply_pins(pins: Mapping[str, Pin], spec: TaskSpec) -> None:
    """Pins a task's own image and the images that it mounts."""
    pins.get(spec.container.image, Pin("")).put_on(spec)
    for mount in image_mounts(spec.container):
        mount.image.digest = pins.get(mount.source, Pin("")).digest


@dataclass(slots=True)
class ImageFacts:
    """What the nodes know of the images of a deploy."""

    #: By reference.
    pins: dict[str, Pin] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


async def look_up(
    calls: NodeCallClient,
    policies: Mapping[str, str],
    *,
    what: str,
    kept: Mapping[str, Pin],
    running: Mapping[str, Pin] | None = None,
    offline: bool = False,
    login_for: Callable[[str], RegistryLogin | None] = lambda _image: None,
) -> ImageFacts:
    """Asks all ready nodes for all images at once.

    Args:
        calls: to ask with.
        policies: images as people wrote them, each with its service's pull_policy: `always` asks the registry first,
            `never` not at all.
        what: the first part of error messages.
        kept: pins that stand already and need not be asked for.
        running: pins that are gone on with, and told, where a registry does not answer.
        offline: contact no registry. Its images keep their running pin, or get a placeholder.
        login_for: gives the cluster's login for an image's registry.

    Raises:
        FailedPrecondition: an image is on no node and in no registry.
        Unavailable: no node can be asked.
    """
    facts = ImageFacts(pins=dict(kept))
    wanted = sorted(policies.keys() - kept.keys())
    if not wanted:
        return facts
    started_s = asyncio.get_running_loop().time()
    await _wait_for_nodes(calls, what)
    while True:
        # Those that are on their way to a new leader may have what the others lack.
        all_asked = not calls.awaited_nodes()
        found = await asyncio.gather(*(_find(calls, reference, running or {}) for reference in wanted))
        missing = [reference for reference, images in zip(wanted, found, strict=True) if not images]
        waited_s = asyncio.get_running_loop().time() - started_s
        if all_asked or waited_s >= (_ATTACH_WAIT_S if missing else _NEWER_WAIT_S):
            break
        await asyncio.sleep(_POLL_S)
    if never := [reference for reference in missing if policies[reference] == "never"]:
        raise FailedPrecondition(
            what, f"image {never[0]} is on no node, and its pull_policy is never", _advice(never[0])
        )
    # A name that only untrusted workers have must not shadow the registry's.
    doubtful = [
        reference
        for reference, images in zip(wanted, found, strict=True)
        if images and images[0].unconfirmed and policies[reference] not in ("never", "always")
    ]
    asked = [reference for reference in wanted if reference in missing + doubtful or policies[reference] == "always"]
    remote, unresolved = ([], asked) if offline else (asked, [])
    facts.pins.update({each: (running or {}).get(each, Pin("(not resolved)")) for each in unresolved})
    answers = await asyncio.gather(
        *(_ask_registry(calls, reference, what, login_for(reference)) for reference in remote), return_exceptions=True
    )
    for reference, answer in zip(remote, answers, strict=True):
        if isinstance(answer, str):
            facts.pins[reference] = Pin(answer)
        elif isinstance(answer, OrchError) and (present := (running or {}).get(reference)):
            facts.pins[reference] = present
            facts.warnings.append(
                f"{answer.why}; goes on with what the stack runs, {present.digest.rpartition('@')[2][:19]}"
            )
        elif reference not in doubtful:
            raise answer
    for reference, images in zip(wanted, found, strict=True):
        if reference not in facts.pins:
            _pin_latest(facts, reference, images)
    if not all_asked and len(asked) < len(wanted):
        facts.warnings.append("some nodes are not connected, so newer images on them were not considered")
    return facts


def _pin_latest(facts: ImageFacts, reference: str, images: list[ImageSummary]) -> None:
    """Pins the image that was given the name last."""
    # The creation time only decides between tags from older versions of orch: builds inherit it from the cache.
    latest = max(images, key=lambda image: (image.tagged_at_unix_ms, image.created_at_unix_ms, image.id))
    # A registry digest is preferred to the id, because it also works on other platforms.
    pin = max((_pin(reference, image) for image in images if image.id == latest.id), key=lambda pin: "@" in pin)
    facts.pins[reference] = Pin(pin, "" if "@" in pin else latest.platform.architecture)
    if any(image.id != latest.id and _pin(reference, image) != pin for image in images):
        facts.warnings.append(
            f"image {reference} differs between nodes: using {latest.id[:19]} from {latest.node_hostname}, "
            "which was built, pulled or tagged last"
        )
    if latest.unconfirmed:
        facts.warnings.append(
            f"no manager or registry confirms image {reference}: using {latest.id[:19]} from worker "
            f"{latest.node_hostname}; build or load it again if you do not trust that node"
        )


def _pin(reference: str, image: ImageSummary) -> str:
    """By which nodes that lack the image find it: its name in a registry with the digest, else its id.

    Nodes name an index before the manifest that it led them to, so that it holds for machines of other kinds too.
    """
    repository = reference.partition("@")[0]
    if ":" in repository.rpartition("/")[2]:
        repository = repository.rpartition(":")[0]
    if image.unconfirmed and "@" in reference:
        return f"{repository}@{reference.partition('@')[2]}"  # each node verifies the digest itself
    return next((name for name in image.references if name.startswith(f"{repository}@")), image.id)


async def _ask_registry(calls: NodeCallClient, reference: str, what: str, login: RegistryLogin | None) -> str:
    """What the registry of a reference has now. A login is shown to managers' own nodes only, which have it anyway.

    Raises:
        FailedPrecondition: it says that there is none, or cannot be asked.
    """
    call = NodeCall(image_resolve=ImageResolveCall(reference=reference, login=login))
    why = "no node could ask its registry"
    nodes = [node for node in calls.ready_nodes() if login is None or node.role == NodeRole.NODE_ROLE_MANAGER]
    nodes.sort(key=lambda node: node.role != NodeRole.NODE_ROLE_MANAGER)  # a worker could answer with any digest
    for node in nodes[:_REGISTRY_NODES]:
        try:
            result = await calls.ask(node.id, call, timeout_s=_REGISTRY_WAIT_S)
        except OrchError as error:
            why = error.why
            continue
        if result.WhichOneof("result") == "image_resolve":
            return result.image_resolve.pinned_reference
        why = " ".join(result.error.message.split()) or "it did not say why"
        if result.error.code == "NOT_FOUND":
            break
    raise FailedPrecondition(what, f"the registry of image {reference} did not give it: {why}", _advice(reference))


def _advice(reference: str) -> str:
    return f"correct the name, build it with orch image build -t {reference} FOLDER, or bring it with orch image load"


async def _wait_for_nodes(calls: NodeCallClient, what: str) -> None:
    deadline_s = asyncio.get_running_loop().time() + _ATTACH_WAIT_S
    while not calls.ready_nodes():
        if asyncio.get_running_loop().time() >= deadline_s:
            raise Unavailable(
                what, "no node is ready, so that no image can be found", "look at orch node ls, then repeat"
            )
        await asyncio.sleep(_POLL_S)


async def _find(calls: NodeCallClient, reference: str, running: Mapping[str, Pin]) -> list[ImageSummary]:
    """Returns the images that trusted nodes have under a name, or else those that the other nodes claim to have."""
    call = NodeCall(image_inspect=ImageInspectCall(reference=reference))
    answers = await calls.ask_all(calls.ready_nodes(), call)
    images = [
        answer.result.image_inspect.image for answer in answers if answer.result.WhichOneof("result") == "image_inspect"
    ]
    if confirmed := [image for image in images if not image.unconfirmed]:
        return confirmed
    known_id = reference if reference.startswith("sha256:") else running.get(reference, Pin("")).digest
    return [ImageSummary(id=image.id, platform=image.platform) for image in images if image.id == known_id] or images
