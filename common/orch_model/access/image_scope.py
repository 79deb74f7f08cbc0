"""Which image names a deployer may assign. Managers and nodes apply the same rule."""

from __future__ import annotations

from dataclasses import dataclass

from orch_model.access.stack_prefix import covered_stacks, prefix_covers
from orch_model.images.registries import DEFAULT_REGISTRY


def repository_of(reference: str) -> str:
    """Returns the short form of a reference's repository: `web` for `docker.io/library/web:1`."""
    path, slash, last = reference.partition("@")[0].rpartition("/")
    name = path + slash + last.partition(":")[0]
    registry, _, rest = name.partition("/")
    if rest and registry in (DEFAULT_REGISTRY, f"index.{DEFAULT_REGISTRY}"):
        name = rest
    return name.removeprefix("library/") if name.count("/") == 1 else name


def tagged_name(reference: str) -> str:
    """Returns the short form of a reference with its tag: `web:latest` for `docker.io/library/web`."""
    tag = reference.partition("@")[0].rpartition("/")[2].partition(":")[2]
    return f"{repository_of(reference)}:{tag or 'latest'}"


@dataclass(frozen=True, slots=True)
class ImageScope:
    """The image names that a caller may assign.

    A limited user owns names of the form `STACK_NAME`, which is also the default for images built from a stack file.
    Matching on the prefix alone would be unsafe: `red` would cover `red-cache` and `red.example/web`, which other users
    expect to pull from a registry.
    """

    #: The caller's stack prefix; empty for a caller without limits.
    prefix: str = ""
    #: Repositories within the prefix that other stacks use, and the tags of services that the caller may not change.
    reserved: tuple[str, ...] = ()

    def refusal(self, reference: str) -> tuple[str, str, str] | None:
        """Returns what failed, why, and what to do if the caller may not assign a name; None if they may."""
        what, name, stack = f"cannot name an image {reference}", repository_of(reference), self.prefix.rstrip("_")
        is_pin = "@" in reference and any(entry.startswith(f"{name}:") for entry in self.reserved)
        if is_pin or tagged_name(reference) in self.reserved:
            why = "a service with privileges that only an admin may use depends on that image"
            return what, why, "choose another name, or ask an admin"
        if not self.prefix:
            return None
        if "@" in reference:
            return what, "only a registry can assign a digest", "leave out the @ part"
        if "/" in name or not prefix_covers(self.prefix, name) or "_" not in name[len(stack) :]:
            why = f"other stacks could run it, and you are limited to stacks named {covered_stacks(self.prefix)}"
            return what, why, f"use a name of the form STACK_NAME, such as {stack}{'a' * stack.endswith('-')}_web:1"
        if name in self.reserved:
            return what, "a service outside your stacks uses that image", "choose another name, or ask an admin"
        return None


UNLIMITED = ImageScope()
