"""Rows for tables of images."""

from __future__ import annotations

from orch_cli.output.listing import short_id
from orch_cli.output.units import format_ago, format_size, format_time
from orch_proto.node_pb2 import ImageSummary


def split_tag(reference: str) -> tuple[str, str]:
    """Splits a reference into name and tag. A colon before a slash introduces a registry port."""
    name, colon, tag = reference.rpartition(":")
    return (name, tag) if colon and "/" not in tag else (reference, "")


def image_rows(image: ImageSummary, *, no_trunc: bool) -> list[dict[str, str]]:
    """Returns one row per name of the image, or a single row if it has no name."""
    rows = []
    tagged = [reference for reference in image.references if "@" not in reference]
    repositories = {reference.rpartition(":")[0] for reference in tagged}
    digests = dict(reference.partition("@")[::2] for reference in reversed(image.references) if "@" in reference)
    # A digest reference gets a row only if its repository has no tag.
    by_digest = digests.keys() - repositories
    for reference in [*tagged, *(f"{name}:<none>" for name in sorted(by_digest))] or ["<none>:<none>"]:
        name, tag = split_tag(reference)
        rows.append(
            {
                "Repository": name,
                "Tag": tag or "latest",
                "ID": short_id(image.id, full=no_trunc),
                "CreatedSince": format_ago(image.created_at_unix_ms),
                "CreatedAt": format_time(image.created_at_unix_ms),
                "Size": format_size(image.size_bytes),
                "SharedSize": format_size(image.size_bytes - image.unique_bytes),
                "UniqueSize": format_size(image.unique_bytes),
                "Digest": digests.get(name, "<none>"),
                "Node": image.node_hostname or image.node_id,
            }
        )
    return rows
