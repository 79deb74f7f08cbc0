"""What a deploy makes of the files and read-only directories that a stack mounts by a relative path."""

import asyncio
import io
import os
import shutil
import sys
import tarfile
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

import orch
from orch._relative_mounts import shipped_files
from orch._relative_mounts.local_files import FileChangedError, streamed
from orch._relative_mounts.shipping import Shipment, ShippedImage, ship
from orch_model.images.image_mounts import all_images
from orch_model.images.references import image_reference_problem
from orch_proto import defaults
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.errors import InvalidArgument
from support.compose.loading import as_stored


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "shop/conf").mkdir(parents=True)
    (tmp_path / "shop/conf/site").write_text("one")
    (tmp_path / "shop/app.conf").write_text("hello")
    return tmp_path / "shop"


def shipped(project: Path, *volumes: str) -> tuple[StackSpec, Shipment]:
    """Ships a stack that has a service for each of `volumes`, which is the text of that service's list."""
    lines = [f"  s{at}: {{image: web, pull_policy: always, volumes: [{each}]}}\n" for at, each in enumerate(volumes)]
    (project / "compose.yaml").write_text("services:\n" + "".join(lines))
    loaded = orch.load_stack(project / "compose.yaml", name="shop", environment={})
    return loaded.spec, ship(loaded, loaded.relative_mounts)


def image_of(project: Path, volumes: str = "./conf:/conf:ro") -> ShippedImage:
    (image,) = shipped(project, volumes)[1].images
    return image


def chunks(image: ShippedImage) -> Iterator[bytes]:
    return shipped_files.archive(image.source.path, image.entries, "top", image.digest)


def members(image: ShippedImage) -> dict[str, tarfile.TarInfo]:
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks(image)))) as archive:
        return {member.name: member for member in archive}


def test_what_two_services_mount_is_shipped_once(project: Path) -> None:
    """The file keeps its owner and mode, and only a mount without :ro is reported as a difference."""
    (project / "app.conf").chmod(0o640)
    spec, shipment = shipped(project, "./app.conf:/a:ro, ./conf:/c:ro", "./app.conf:/b, ./conf:/d:ro")
    (secret,) = spec.secrets
    assert secret.data == b"hello"
    assert secret.annotations.name.startswith("shop_app-conf-")
    (use,) = spec.services[1].task.container.secrets
    assert (use.file.path, use.file.uid, use.file.mode) == ("/b", str(os.getuid()), 0o640)
    (image,) = shipment.images
    for service in spec.services:
        _, mounted = all_images(service.task.container)
        assert (mounted.image, mounted.pull_policy) == (image.reference, "")
    ((name, sentence),) = shipment.differences
    assert name == "shop_s1"
    assert "./app.conf is mounted read-only" in sentence


@pytest.mark.parametrize(("size_bytes", "mode"), [(0, 0o644), (defaults.SECRET_BYTES + 1, 0o644), (5, 0o755)])
def test_empty_large_and_executable_files_are_images(project: Path, size_bytes: int, mode: int) -> None:
    """Their names are valid whatever the file is called."""
    (project / "Ü _.x").write_bytes(bytes(size_bytes))
    (project / "Ü _.x").chmod(mode)
    image = image_of(project, "'./Ü _.x:/x:ro'")
    assert not image_reference_problem(image.reference)
    assert [(each.size, each.mode) for each in members(image).values()] == [(size_bytes, mode)]


def test_the_name_of_an_image_follows_its_content(project: Path) -> None:
    """A fresh checkout has the same name, but a change of a file's content, mode or name gives another."""
    names = [image_of(project).reference]
    checkout = Path(shutil.copytree(project, project.with_name("checkout")))
    site = checkout / "conf/site"
    os.utime(site, (1000, 1000))
    assert image_of(checkout).reference == names[0]
    assert members(image_of(checkout))["top/site"].mtime == 1000
    for change in (lambda: site.write_text("two"), lambda: site.chmod(0o600), lambda: site.rename(f"{site}2")):
        change()
        names.append(image_of(checkout).reference)
    assert len(set(names)) == 4


def test_a_directory_gets_the_mount_points_inside_it(project: Path) -> None:
    """They are not created on the client."""
    found = members(image_of(project, "./app.conf:/conf/a/b:ro, ./conf:/conf:ro, /conf/cache, /conf-other"))
    assert {name: each.isdir() for name, each in found.items()} == {
        "top": True,
        "top/site": False,
        "top/a": True,
        "top/a/b": False,
        "top/cache": True,
    }
    assert list((project / "conf").iterdir()) == [project / "conf/site"]


def test_links_do_not_lead_out_of_the_project(project: Path) -> None:
    """Inside a directory, they stay links. A link within the project, and a plain ../ path, are allowed."""
    (project.parent / "private").mkdir()
    (project.parent / "private/key").write_text("key")
    (project / "conf/out").symlink_to(project.parent / "private")
    (project / "current").symlink_to("conf")
    found = members(image_of(project, "./current:/conf:ro"))
    assert (sorted(found), found["top/out"].issym()) == (["top", "top/out", "top/site"], True)
    for source in ("./conf/out", "./conf/out/key", "./conf/out/missing"):
        with pytest.raises(InvalidArgument, match=r"compose.yaml:2.*leads out of the project"):
            shipped(project, f"{source}:/x:ro")
    (project.parent / "alias").symlink_to(project)
    assert shipped(project.parent / "alias", "../private/key:/x:ro")[0].secrets[0].data == b"key"


def test_a_missing_path_is_an_empty_directory_if_compose_would_create_it(project: Path) -> None:
    """The user is warned of it."""
    _, shipment = shipped(project, "./none:/x:ro")
    assert [each.isdir() for each in members(shipment.images[0]).values()] == [True]
    assert "./none does not exist" in shipment.warnings[0].what
    with pytest.raises(InvalidArgument, match="does not exist"):
        shipped(project, "{type: bind, source: ./none, target: /x, read_only: true}")


def test_special_files_and_large_directories_are_refused(project: Path) -> None:
    """The errors say what to do."""
    os.mkfifo(project / "pipe")
    with pytest.raises(InvalidArgument, match="absolute path"):
        shipped(project, "./pipe:/x")
    os.truncate(project / "conf/site", defaults.SHIPPED_BYTES)
    with pytest.raises(InvalidArgument, match=r"(?s)larger than 256 MiB.*COPY it"):
        image_of(project)


@pytest.mark.parametrize("text", ["two", "longer", ""])
def test_a_file_that_changes_is_not_uploaded_under_the_old_name(project: Path, text: str) -> None:
    """Otherwise, later deploys of the old content would use the wrong image."""
    image = image_of(project)
    (project / "conf/site").write_text(text)
    with pytest.raises(FileChangedError):
        members(image)


@pytest.mark.parametrize(("platform", "mode"), [("darwin", 0o644), ("win32", 0o755)])
def test_every_user_can_read_files_from_a_laptop(
    project: Path, platform: str, mode: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is how Docker Desktop behaves."""
    (project / "conf/site").chmod(0o600)
    (project / "conf").chmod(0o700)
    monkeypatch.setattr(sys, "platform", platform)
    entries = shipped_files.list_entries(str(project / "conf"))
    assert [(entry.mode & 0o777, entry.uid) for entry in entries] == [(0o755, 0), (mode, 0)]


def test_memory_does_not_grow_with_the_content(project: Path) -> None:
    """Neither while the digest is computed, nor while the archive is written."""
    os.truncate(project / "conf/site", 64 * defaults.MIB)
    image_of(project, "./none:/x:ro")  # This imports the loader.
    tracemalloc.start()
    try:
        assert sum(map(len, chunks(image_of(project)))) > 64 * defaults.MIB
        assert tracemalloc.get_traced_memory()[1] < 8 * defaults.MIB
    finally:
        tracemalloc.stop()


def test_an_edit_keeps_shipped_content(project: Path) -> None:
    """An edit of another setting keeps the secret and the image mount, and a new relative mount is refused."""
    running, _ = shipped(project, "./app.conf:/a:ro, ./conf:/c:ro")
    stored = as_stored(orch.load_stack(project / "compose.yaml", name="shop", environment={}), running)
    text = stored.source.compose_files[0].text
    shutil.rmtree(project)
    edited = orch.edit_stack(stored, files={"compose.yaml": text.replace("image: web", "image: web:2")})
    assert not edited.warnings
    assert edited.spec.kept_secrets == [running.secrets[0].annotations.name]
    assert edited.spec.secrets[0].annotations == running.secrets[0].annotations
    before, after = (spec.services[0].task.container for spec in (running, edited.spec))
    assert (after.image, after.mounts, after.secrets) == ("web:2", before.mounts, before.secrets)
    with pytest.raises(orch.StackFileError, match="run orch deploy"):
        orch.edit_stack(stored, files={"compose.yaml": text.replace("./conf", "./other")})


def test_an_archive_is_sent_in_chunks_that_a_relay_accepts(project: Path) -> None:
    """Nothing is lost where a chunk ends."""
    (project / "conf/site").write_bytes(os.urandom(2 * defaults.RELAY_CHUNK_BYTES + 1))
    image = image_of(project)

    async def read() -> list[bytes]:
        return [chunk async for chunk in streamed(chunks(image))]

    sent = asyncio.run(read())
    assert max(map(len, sent)) == defaults.RELAY_CHUNK_BYTES
    assert b"".join(sent) == b"".join(chunks(image))
