import io
import os
import stat
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from orch_builder.containers.runner import Output, StepCommand
from orch_builder.errors import BuildError, DockerfileError
from orch_builder.inputs import sources
from orch_images.layers.merged import MergedTree, Node
from orch_images.model import ImageInfo
from orch_images.store import ImageStore
from orch_model.builds.events import BuildEvent, BuildEventKind
from support.building import DirectoryBuilder
from support.images.archives import directory_entry, entry, hardlink, symlink, tar

pytestmark = pytest.mark.needs("root")


class NoRunner:
    """A runner that must not be called. tests/integration/runtime_images covers RUN."""

    def run(self, command: StepCommand, output: Output) -> int:
        raise AssertionError(f"{command} was run, {output} waits")


class Project:
    """A build context and a store."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "context"
        self.directory.mkdir()
        self.store = ImageStore(directory / "images", durable=False)
        self.events: list[BuildEvent] = []

    def write(self, **contents: str) -> None:
        for name, text in contents.items():
            path = self.directory / name.replace("__", "/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def build(self, dockerfile: str, **options: object) -> ImageInfo:
        (self.directory / "Dockerfile").write_text(dockerfile)
        self.events.clear()
        builder = DirectoryBuilder(self.store, NoRunner())
        return builder.build_directory(self.directory, progress=self.events.append, **options)  # type: ignore[arg-type]

    def cached(self) -> list[int]:
        return [event.step for event in self.events if event.kind is BuildEventKind.CACHED]

    def node(self, info: ImageInfo, path: str) -> Node:
        node = MergedTree(self.store.lower_dirs(info)).lookup(path, follow=False)
        assert node is not None, f"{path} is not in the image"
        return node

    def text(self, info: ImageInfo, path: str) -> str:
        return Path(self.node(info, path).source).read_text()

    def paths(self, info: ImageInfo) -> list[str]:
        tree = MergedTree(self.store.lower_dirs(info))
        return [node.path for node in tree.walk(tree.root()) if not node.is_directory]


@pytest.fixture
def project(tmp_path: Path) -> Project:
    """An empty directory and store."""
    return Project(tmp_path)


def test_configuration_of_every_instruction(project: Project) -> None:
    """Every configuration instruction affects the image, with its variables expanded."""
    info = project.build(
        """ARG BASE=scratch
FROM ${BASE}
ARG VERSION=1
ENV A=$VERSION B="${A:-two} three"
ENV OLD form $A
LABEL v="$VERSION" multi=line
EXPOSE 80 90-92/udp $VERSION
VOLUME /data /logs
USER app:group
WORKDIR /srv
WORKDIR sub/../deep
STOPSIGNAL SIGQUIT
MAINTAINER me
SHELL ["/bin/bash", "-c"]
HEALTHCHECK --interval=1m30s --timeout=500ms --start-period=2s --retries=5 CMD ["check", "it"]
CMD run $A
ENTRYPOINT ["/entry"]
""",
        tag="t",
        build_args={"VERSION": "8"},
    )
    config = info.config
    assert config.env[1:] == ("A=8", "B=two three", "OLD=form 8")
    assert dict(config.labels) == {"v": "8", "multi": "line"}
    assert config.exposed_ports == ("8/tcp", "80/tcp", "90/udp", "91/udp", "92/udp")
    assert config.volumes == ("/data", "/logs")
    assert (config.user, config.working_dir, config.stop_signal, config.author) == (
        "app:group",
        "/srv/deep",
        "SIGQUIT",
        "me",
    )
    assert config.healthcheck is not None
    assert config.healthcheck.test == ("CMD", "check", "it")
    assert (config.healthcheck.interval_s, config.healthcheck.timeout_s) == (90.0, 0.5)
    assert (config.healthcheck.start_period_s, config.healthcheck.retries) == (2.0, 5)
    assert config.command == ("/entry", "/bin/bash", "-c", "run $A")
    assert project.store.resolve("t") == info
    assert project.node(info, "/srv/deep").is_directory


def test_zero_in_a_health_check_means_the_default(project: Project) -> None:
    """As in a stack file, the number of retries may be zero."""
    check = project.build("FROM scratch\nHEALTHCHECK --start-period=0s --retries=0 CMD true\n").config.healthcheck
    assert check is not None
    assert check.retries is None


def test_entrypoint_resets_inherited_cmd(project: Project) -> None:
    """ENTRYPOINT resets the base image's CMD, but not one set in the same stage."""
    project.build('FROM scratch\nCMD ["base"]\n', tag="base")
    assert project.build('FROM base\nENTRYPOINT ["e"]\n').config.command == ("e",)
    assert project.build('FROM base\nCMD ["c"]\nENTRYPOINT ["e"]\n').config.command == ("e", "c")
    assert project.build("FROM base\nENV A=1\n").config.command == ("base",)


def test_copy_destinations(project: Project) -> None:
    """Each form of destination behaves as the Dockerfile reference describes."""
    project.write(a="A", b="B", d__x="X", d__e__y="Y")
    info = project.build(
        """FROM scratch
WORKDIR /w
COPY a file
COPY a dir/
COPY a b many/
COPY d tree
COPY d /w/tree/again/
COPY a tree
COPY d/e .
COPY ["b", "/abs/with space"]
COPY ./a /./x/../norm
"""
    )
    assert project.paths(info) == [
        "/abs/with space",
        "/norm",
        "/w/dir/a",
        "/w/file",
        "/w/many/a",
        "/w/many/b",
        "/w/tree/a",
        "/w/tree/again/e/y",
        "/w/tree/again/x",
        "/w/tree/e/y",
        "/w/tree/x",
        "/w/y",
    ]


def test_wildcards_choose_sources(project: Project) -> None:
    """Wildcards match within one directory. A matched directory has its content copied."""
    project.write(a1="1", a2="2", b1="3", d1__f="4", d2__g="5")
    info = project.build("FROM scratch\nCOPY a? /a/\nCOPY d[1-2] /d/\nCOPY d*/g /g\n")
    assert project.paths(info) == ["/a/a1", "/a/a2", "/d/f", "/d/g", "/g"]


def test_owners_and_modes(project: Project) -> None:
    """Files belong to root unless --chown gives an ID or a name from the image. --chmod sets modes."""
    project.write(a="A", passwd="app:x:7:8::/:/bin/sh\n", group="staff:x:50:\n")
    os.chown(project.directory / "a", 1234, 1234)
    (project.directory / "a").chmod(0o640)
    info = project.build(
        """FROM scratch
COPY passwd group /etc/
COPY a /plain
COPY --chown=app a /dir/user
COPY --chown=app:staff a /both
COPY --chown=9 --chmod=0711 a /number
"""
    )

    def of(path: str) -> tuple[int, int, int]:
        status = project.node(info, path).status
        return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)

    assert of("/plain") == (0, 0, 0o640)
    assert of("/dir/user") == (7, 8, 0o640)
    assert of("/dir") == (7, 8, 0o755)
    assert of("/both") == (7, 50, 0o640)
    assert of("/number") == (9, 9, 0o711)
    with pytest.raises(BuildError, match=r"Dockerfile:3: --chown: .* has no 'nobody'"):
        project.build("FROM scratch\nCOPY passwd /etc/\nCOPY --chown=nobody a /a\n")


def test_links_cannot_escape_the_context(project: Project) -> None:
    """Links inside a directory are copied as links. A link used as a source resolves within the context."""
    project.write(d__f="inside", etc__passwd="mine")
    (project.directory / "d/link").symlink_to("f")
    (project.directory / "d/out").symlink_to("/etc/passwd")
    (project.directory / "host").symlink_to("../../../../../../etc/passwd")
    info = project.build("FROM scratch\nCOPY d /d/\nCOPY d/link /followed\nCOPY host /host\nCOPY d/out /out\n")
    assert project.node(info, "/d/link").is_symlink
    assert project.node(info, "/d/out").is_symlink
    assert project.text(info, "/followed") == "inside"
    assert (project.text(info, "/host"), project.text(info, "/out")) == ("mine", "mine")


def test_destination_may_be_a_link(project: Project) -> None:
    """A link in the destination path is resolved inside the image."""
    project.write(a="A", d__usr__keep="")
    (project.directory / "d/lib").symlink_to("/usr")
    info = project.build("FROM scratch\nCOPY d /\nCOPY a /lib/a\nCOPY a /lib/\n")
    assert project.paths(info) == ["/lib", "/usr/a", "/usr/keep"]


def test_copy_from_stage_or_image(project: Project) -> None:
    """COPY --from preserves owners, and unneeded stages are not built."""
    project.write(a="A")
    project.build("FROM scratch\nCOPY --chown=5:6 a /from-image\n", tag="other:1")
    dockerfile = """FROM scratch AS one
COPY --chown=3:4 a /made
FROM scratch as unneeded
COPY missing /
FROM One AS two
ENV FROM_ONE=1
COPY --from=one /made /copy
FROM scratch AS final
COPY --from=two /copy /made /
COPY --from=0 /made /zero
COPY --from=other:1 /from-image /
"""
    info = project.build(dockerfile)
    assert project.paths(info) == ["/copy", "/from-image", "/made", "/zero"]
    assert (project.node(info, "/zero").status.st_uid, project.node(info, "/from-image").status.st_gid) == (3, 6)
    assert "FROM_ONE=1" in project.build(dockerfile, target="two").config.env
    with pytest.raises(DockerfileError, match="no stage 'tow'; choose one of one, unneeded, two, final"):
        project.build(dockerfile, target="tow")


def test_the_files_of_a_stage_are_hashed_once(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each form of COPY --from has its own digest, and a damaged record is replaced."""
    project.write(d__a="A", d__b="B")
    start = "FROM scratch AS one\nCOPY d /d\nFROM scratch\nARG MODE\nCOPY --from=one"
    for form, names in {"/d": "ab", "/d/a": "a", "/d/b": "b", "--exclude=a /d": "b", "--exclude=b /d": "a"}.items():
        assert project.paths(project.build(f"{start} {form} /\n")) == [f"/{name}" for name in names]
    for mode in ("600", "700"):
        info = project.build(f"{start} --chmod=$MODE /d /\n", build_args={"MODE": mode})
        assert stat.S_IMODE(project.node(info, "/a").status.st_mode) == int(mode, 8)
    [record] = project.store.root.glob("layers/*/digests.json")
    record.write_text("[")
    project.build(f"{start} /d /\n")
    hashed: list[str] = []
    file_digest = sources._file_digest

    def noting(node: Node) -> str:
        hashed.append(node.source)
        return file_digest(node)

    monkeypatch.setattr(sources, "_file_digest", noting)
    project.build(f"{start} /d /\n")
    assert hashed == [str(project.directory / "d" / name) for name in "ab"]


def test_cache_depends_on_content_not_timestamps(project: Project) -> None:
    """A step reruns if an earlier step or a source's name, mode or content changes, but not for a timestamp."""
    project.write(a="A", b="B")
    dockerfile = "FROM scratch\nCOPY a /a\nCOPY b /b\nWORKDIR /w\n"
    first = project.build(dockerfile)
    assert project.build(dockerfile).id == first.id
    assert project.cached() == [2, 3, 4]
    os.utime(project.directory / "a", (1, 1))
    project.build(dockerfile)
    assert project.cached() == [2, 3, 4]
    (project.directory / "b").chmod(0o600)
    project.build(dockerfile)
    assert project.cached() == [2]
    project.write(a="changed")
    assert project.text(project.build(dockerfile), "/a") == "changed"
    assert project.cached() == []


def test_cache_outlives_images_and_can_be_cleared(project: Project) -> None:
    """Removing an image keeps the cache. Clearing the cache frees its layers, and builds still work."""
    project.write(a="A")
    dockerfile = "FROM scratch\nCOPY a /a\n"
    info = project.build(dockerfile, tag="t")
    project.store.remove("t", in_use=())
    assert project.build(dockerfile, tag="t").id == info.id
    assert project.cached() == [2]
    project.store.remove("t", in_use=())
    assert project.store.steps.clear() == 1
    assert project.store.collect_garbage() == 1
    assert project.text(project.build(dockerfile), "/a") == "A"


def _archive(path: Path, compression: str, *members: tuple[str, str]) -> None:
    with tarfile.open(path, f"w:{compression}") as archive:
        for name, content in members:
            info = tarfile.TarInfo(name)
            info.size, info.uid, info.mtime = len(content), 42, 5
            archive.addfile(info, io.BytesIO(content.encode()))


@pytest.mark.parametrize("compression", ["", "gz", "bz2", "xz"])
def test_add_unpacks_local_archives_and_copy_does_not(project: Project, compression: str) -> None:
    """ADD unpacks an archive whatever its name, with its owners; COPY copies it as it is."""
    _archive(project.directory / "data", compression, ("d/f", "in the archive"))
    project.write(plain="text")
    info = project.build("FROM scratch\nADD data plain /add/\nCOPY data /copy/\n")
    assert project.paths(info) == ["/add/d/f", "/add/plain", "/copy/data"]
    assert project.node(info, "/add/d/f").status.st_uid == 42


def test_add_stays_inside_its_destination(project: Project) -> None:
    """Links and `..` in an archive are resolved inside the destination, and devices are skipped."""
    device = entry("null", type=tarfile.CHRTYPE, devmajor=1, devminor=3)
    (project.directory / "data").write_bytes(tar(entry("../../a"), symlink("l", "/"), entry("l/b"), device))
    info = project.build("FROM scratch\nADD data /to/\n")
    assert project.paths(info) == ["/to/a", "/to/b", "/to/l"]


def test_add_keeps_hard_links_and_the_directories_of_the_image(project: Project) -> None:
    """An archive changes neither the mode of a directory that it only passes through, nor a link to a directory."""
    (project.directory / "base").write_bytes(
        tar(directory_entry("tmp", mode=0o1777), directory_entry("usr/bin"), symlink("bin", "usr/bin"))
    )
    (project.directory / "more").write_bytes(tar(entry("tmp/a"), directory_entry("bin"), hardlink("bin/b", "tmp/a")))
    info = project.build("FROM scratch\nADD base /\nADD more /\n")
    assert stat.S_IMODE(project.node(info, "/tmp").status.st_mode) == 0o1777
    assert project.node(info, "/usr/bin/b").status.st_nlink == 2


def test_build_for_another_platform(project: Project) -> None:
    """The target platform sets the TARGET arguments and the platform of the image."""
    dockerfile = (
        "FROM --platform=$BUILDPLATFORM scratch\nARG TARGETARCH TARGETVARIANT\nLABEL t=$TARGETARCH$TARGETVARIANT\n"
    )
    config = project.build(dockerfile, platform="linux/arm/v6").config
    assert (str(config.platform), config.labels) == ("linux/arm/v6", {"t": "armv6"})


def test_add_of_a_hostile_archive_is_rejected(project: Project) -> None:
    """An archive with a path through a file is rejected with the line of ADD, and leaves nothing."""
    _archive(project.directory / "data", "gz", ("f", "x"), ("f/g", "x"))
    with pytest.raises(BuildError, match=r"Dockerfile:2: .*not a directory"):
        project.build("FROM scratch\nADD data /\n")
    assert list((project.store.root / "staging").iterdir()) == []


@pytest.mark.parametrize(
    ("dockerfile", "message"),
    [
        ("FROM nothing:1", "Dockerfile:1: no image 'nothing:1' on this node"),
        ("FROM scratch\nCOPY missing /", "Dockerfile:2: 'missing' does not exist in the build context"),
        ("FROM scratch\nCOPY ../a /", "is outside the build context"),
        ("FROM scratch\nCOPY a b /file", "end the destination with a slash"),
        ("FROM scratch\nCOPY a /f\nCOPY b /f/", "is a file"),
        ("FROM scratch\nCOPY --chmod=u+y a /", "is not a valid mode"),
        ("FROM scratch AS one\nCOPY --from=later a /\nFROM one AS later", "no image 'later'"),
        ("FROM scratch\nEXPOSE 99999", "Dockerfile:2: EXPOSE: '99999' is not a port"),
        ("FROM scratch\nHEALTHCHECK --interval=soon CMD x", "is not a duration"),
        ("FROM scratch\nHEALTHCHECK x", "HEALTHCHECK takes CMD"),
        ("FROM scratch\nUSER ${NOBODY}", "USER: '' is not a user"),
        ("FROM scratch\nSTOPSIGNAL halt", "is not a signal"),
        ("FROM scratch\nSTOPSIGNAL SIGFOO", "is not a signal"),
        ("FROM scratch\nSTOPSIGNAL 0", "is not a signal"),
        ('FROM scratch\nENV A="${B:?is needed}"', "the variable B is not set: is needed"),
        ("FROM scratch\nARG 1A", "'1A' is not a valid name"),
        ("FROM ${X}", "expands to an empty image name"),
        ("FROM --platform=linux/vax scratch", "not a valid Linux platform"),
    ],
)
def test_errors_report_their_line_and_leave_no_image(project: Project, dockerfile: str, message: str) -> None:
    """A failed build reports the cause, file and line, and creates no image."""
    project.write(a="A", b="B")
    with pytest.raises(BuildError) as caught:
        project.build(dockerfile, tag="t")
    assert message in str(caught.value)
    assert project.store.list() == ()


@pytest.mark.parametrize("last", ["EXPOSE abc", "HEALTHCHECK --interval=3 CMD x", "RUN --mount=type=cach x"])
def test_wrong_value_is_found_before_the_first_step(project: Project, last: str) -> None:
    """The user does not have to wait for earlier steps to see the error."""
    project.write(a="A")
    with pytest.raises(BuildError, match="Dockerfile:3: "):
        project.build(f"FROM scratch\nCOPY a /\n{last}\n")
    assert not project.events


def test_unused_build_arguments_cause_a_warning(project: Project) -> None:
    """An undeclared build argument causes a warning, unless Docker predefines it."""
    project.build("FROM scratch\nARG A\n", build_args={"A": "1", "B": "2", "HTTP_PROXY": "p"})
    warnings = [event.text for event in project.events if event.kind is BuildEventKind.WARNING]
    assert warnings == ["the build argument B is not declared by any ARG"]


def test_concurrent_builds_share_a_store(project: Project) -> None:
    """Concurrent builds in one store do not interfere with each other."""
    project.write(a="A")
    (project.directory / "Dockerfile").write_text("FROM scratch\nARG N\nCOPY a /$N\nCOPY a /same\n")
    build: Callable[[int], ImageInfo] = lambda n: DirectoryBuilder(project.store, NoRunner()).build_directory(  # noqa: E731
        project.directory, tag=f"t{n}", build_args={"N": str(n)}
    )
    with ThreadPoolExecutor(4) as pool:
        infos = list(pool.map(build, range(8)))
    assert [project.paths(info) for info in infos] == [[f"/{n}", "/same"] for n in range(8)]
    assert len(project.store.list()) == 8


def test_a_base_that_is_given_by_id_is_never_pulled(project: Project) -> None:
    """Not even with ``pull``. A context with a tag replaces the image, but not a stage of that name."""
    project.write(a="pinned", b="stage")
    pinned = project.build("FROM scratch\nCOPY a /a")
    project.build("FROM scratch\nCOPY b /a", tags=["base"])
    (project.directory / "Dockerfile").write_text("FROM base AS base\nCOPY b /b\nFROM base")
    builder = DirectoryBuilder(project.store, NoRunner(), fetch_image=lambda name, _platform: pytest.fail(name))
    image = builder.build_directory(project.directory, named={"base:latest": pinned.id}, pull=True)
    assert (project.text(image, "a"), project.text(image, "b")) == ("pinned", "stage")
    with pytest.raises(BuildError, match="no image 'sha256:0"):
        builder.build_directory(project.directory, named={"base": f"sha256:{'0' * 64}"})
