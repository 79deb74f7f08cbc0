"""What a deploy builds, and on which images."""

import asyncio
import subprocess
from pathlib import Path

import pytest

import orch
from orch._images.stack_builds import plan_builds, run_builds
from orch._stack_preparation import built_references
from support.cli.fake_control import FakeControl, serving

PINNED = {"shop_base": "sha256:1"}
SECRET = """
services:
  app: {build: {dockerfile_inline: FROM shop_base, secrets: [token]}}
  base: {build: {dockerfile_inline: FROM scratch}}
secrets: {token: {environment: TOKEN}}
"""


@pytest.fixture(autouse=True)
def private_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def load(directory: Path, text: str) -> orch.LoadedStack:
    (directory / "shop.yml").write_text(text)
    return orch.load_stack(directory / "shop.yml", environment={})


def build(directory: Path, text: str, fake: FakeControl, *existing: str) -> list[str]:
    """Builds what a deploy would, and returns the notices."""
    fake.images |= {f"shop_{name}:latest" for name in existing}
    notices: list[orch.Notice] = []

    async def main() -> None:
        async with serving(directory, fake) as host, orch.connect(host, on_notice=notices.append) as cluster:
            ordered = await plan_builds(cluster._connection, load(directory, text).builds)
            await run_builds(cluster._connection, ordered, cluster.images.build, None)

    asyncio.run(main())
    return [notice.what for notice in notices]


def built(fake: FakeControl) -> list[tuple[str, object]]:
    return [(request["names"][0], request.get("images")) for request in fake.built]


@pytest.mark.needs("git")
def test_a_new_base_rebuilds_an_image_from_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Dockerfile is read from the repository, although the image exists."""
    repository = tmp_path / "app.git"
    repository.mkdir()
    (repository / "Dockerfile").write_text("FROM shop_base\n")
    for command in ("init -q", "add .", "-c user.name=a -c user.email=a@a.test commit -qm one"):
        subprocess.run(["git", *command.split()], cwd=repository, check=True)
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\nfor word; do :; done\nexec sh -c "$word"\n')
    ssh.chmod(0o755)
    monkeypatch.setenv("GIT_SSH", str(ssh))
    monkeypatch.setenv("GIT_SSH_VARIANT", "simple")
    text = f"services:\n  app: {{build: 'git@localhost:{repository}'}}\n"
    fake = FakeControl()
    assert build(tmp_path, text + "  base: {build: {dockerfile_inline: FROM scratch}}", fake, "app") == []
    assert built(fake) == [("shop_base:latest", None), ("shop_app:latest", PINNED)]


def test_existing_images_are_built_again(tmp_path: Path) -> None:
    """The base is pinned, because otherwise ``pull`` would ask a registry for an image that only the cluster has."""
    fake = FakeControl()
    build(tmp_path, SECRET.replace("secrets: [token]", "pull: true").partition("secrets:")[0], fake, "base", "app")
    assert built(fake) == [("shop_base:latest", None), ("shop_app:latest", PINNED)]


@pytest.mark.parametrize(
    ("context", "message"),
    [
        ("gone", "(?s)gone is not a directory.*--no-build"),
        (".", "(?s)Dockerfile.*--no-build"),
        ("{dockerfile_inline: FORM x}", "shop_b:latest: Dockerfile:1: unknown instruction"),
    ],
)
def test_an_unusable_source_is_refused_before_any_build(tmp_path: Path, context: str, message: str) -> None:
    """A pipeline that has only the stack file learns how to deploy the image that it has pushed."""
    fake = FakeControl()
    with pytest.raises(orch.OrchError, match=message):
        build(
            tmp_path,
            f"services: {{a: {{build: {{dockerfile_inline: FROM scratch}}}}, b: {{build: {context}}}}}",
            fake,
            "b",
        )
    assert not fake.built


def test_a_missing_build_secret_is_refused_before_any_build(tmp_path: Path) -> None:
    """The base, which needs no secret, is not built either."""
    fake = FakeControl()
    with pytest.raises(orch.InvalidArgument, match=r"(?s)shop.yml:5: .* the variable TOKEN is not set.*--no-build"):
        build(tmp_path, SECRET, fake, "app")
    assert not fake.built


def test_a_plan_knows_every_name_of_a_built_image(tmp_path: Path) -> None:
    """The managers must not look for an image that does not exist yet."""
    services = "a: {build: {tags: ['x:1']}}, b: {image: shop_a}, c: {image: 'x:1'}, d: {image: x}"
    loaded = load(tmp_path, f"services: {{{services}}}")
    assert built_references(loaded.spec, loaded.builds) == ["shop_a", "shop_a:latest", "x:1"]
