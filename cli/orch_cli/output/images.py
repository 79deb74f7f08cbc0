"""Rows for tables of images."""

from typing import Final, NamedTuple

from orch_cli.output.listing import Column, Listing, short_id
from orch_cli.output.units import format_ago, format_size, format_time
from orch_proto.node_pb2 import ImageSummary


class _NamedImage(NamedTuple):
    """A row of an image list: an image with one of its names. An image with several names has several rows."""

    image: ImageSummary
    repository: str
    tag: str
    digest: str


IMAGES: Final = Listing[_NamedImage](
    columns=(
        Column("Repository", "REPOSITORY", lambda each: each.repository),
        Column("Tag", "TAG", lambda each: each.tag or "latest"),
        Column("ID", "IMAGE ID", lambda each: each.image.id, shorten=short_id),
        Column("CreatedSince", "CREATED", lambda each: format_ago(each.image.created_at_unix_ms)),
        Column("Size", "SIZE", lambda each: format_size(each.image.size_bytes)),
        Column("Node", "NODE", lambda each: each.image.node_hostname or each.image.node_id),
    ),
    quiet="ID",
    extra=(
        Column("CreatedAt", "CREATED AT", lambda each: format_time(each.image.created_at_unix_ms)),
        Column("SharedSize", "SHARED SIZE", lambda each: format_size(each.image.size_bytes - each.image.unique_bytes)),
        Column("UniqueSize", "UNIQUE SIZE", lambda each: format_size(each.image.unique_bytes)),
        Column("Digest", "DIGEST", lambda each: each.digest),
    ),
)


def split_tag(reference: str) -> tuple[str, str]:
    """Splits an image reference into (name, tag). The tag is empty if the reference has none.

    A colon before a slash belongs to the registry's port, as in ``registry:5000/app``.
    """
    name, colon, tag = reference.rpartition(":")
    return (name, tag) if colon and "/" not in tag else (reference, "")


def image_rows(image: ImageSummary, *, no_trunc: bool) -> list[dict[str, str]]:
    """Returns one row per name of the image, or a single row if it has no name."""
    tagged = []
    digests: dict[str, str] = {}
    for reference in image.references:
        repository, at, digest = reference.partition("@")
        if at:
            digests.setdefault(repository, digest)
        else:
            tagged.append(reference)
    # A digest reference gets a row only if its repository has no tag.
    untagged = digests.keys() - {reference.rpartition(":")[0] for reference in tagged}
    names = [split_tag(reference) for reference in tagged] + [(name, "<none>") for name in sorted(untagged)]
    if not names:
        names = [("<none>", "<none>")]
    named = (_NamedImage(image, name, tag, digests.get(name, "<none>")) for name, tag in names)
    return IMAGES.rows(named, no_trunc=no_trunc)
