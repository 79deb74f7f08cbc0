"""A plan knows the volumes of an image from its Dockerfile."""

from typing import Any

import pytest

from orch_model.builds.dockerfile.parser import parse
from orch_model.builds.spec import IMAGE, Build
from orch_model.builds.volumes import DeclaredVolumes, declared_volumes

STAGES = """
FROM redis:7 AS base
ENV HOME_DIR=/srv
VOLUME /base
FROM scratch AS tools
VOLUME /tools
FROM base
COPY --from=tools / /
ARG NAME=files
VOLUME ["$HOME_DIR/$NAME", "/logs"]
"""


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        (STAGES, {}, DeclaredVolumes(("/base", "/logs", "/srv/files"), "redis:7")),
        (STAGES, {"build_args": {"NAME": "x"}}, DeclaredVolumes(("/base", "/logs", "/srv/x"), "redis:7")),
        (STAGES, {"target": "tools"}, DeclaredVolumes(("/tools",), "")),
        ("FROM db\nENV SUB=$PGDATA/a\nVOLUME ${PGDATA}/wal $SUB /b", {}, DeclaredVolumes(("/b",), "db")),
        ("FROM db", {"named": {"db": f"{IMAGE}postgres"}}, DeclaredVolumes((), "postgres")),
        ("FROM db", {"named": {"db": "./rootfs"}}, DeclaredVolumes()),
    ],
)
def test_only_the_volumes_that_the_image_inherits_count(
    text: str, options: dict[str, Any], expected: DeclaredVolumes
) -> None:
    """A stage that is only copied from passes none on, and a path with an unknown variable is not guessed."""
    assert declared_volumes(Build("", **options), parse(text)) == expected
