"""COPY and ADD beyond plain files, ONBUILD, and reproducible builds."""

import hashlib
import io
import os
import stat
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_builder.containers.runner import Output, RunSettings, StepCommand
from orch_builder.dockerfile.modes import ModeChange, read_mode
from orch_builder.errors import BuildError
from orch_images.layers.merged import MergedTree, Node
from orch_images.model import ImageInfo
from orch_images.store import ImageStore
from orch_model.builds.events import BuildEvent, BuildEventKind
from support.building import DirectoryBuilder

pytestmark = [pytest.mark.needs("root"), pytest.mark.slow]


class NoRunner:
    """A runner that must not be called."""

    def run(self, command: StepCommand, output: Output) -> int:
        raise AssertionError(f"{command} was run, {output} waits")


class Project:
    """A build context and a store."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "context"
        self.directory.mkdir()
        self.store = ImageStore(directory / "images", durable=False)
        self.events: list[BuildEvent] = []

    def write(self, *names: str) -> None:
        for name in names:
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(name)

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


def test_heredocs_become_files(project: Project) -> None:
    """COPY writes heredocs to files, expanding variables unless the name is quoted. Quotes are preserved."""
    info = project.build(
        """FROM scratch
ENV A=value
COPY --chmod=600 --chown=3:4 <<one <<-'two' /d/
it's "$A" ${A%ue} \\$A \\n
one
	$A
two
COPY <<EOF /named
EOF
"""
    )
    assert project.text(info, "/d/one") == 'it\'s "value" val $A \\n\n'
    assert project.text(info, "/d/two") == "$A\n"
    assert project.text(info, "/named") == ""
    status = project.node(info, "/d/one").status
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (3, 4, 0o600)
    assert project.node(info, "/named").status.st_mode & 0o777 == 0o644


def test_exclude_and_parents(project: Project) -> None:
    """--exclude omits files from the layer and the cache key. --parents preserves paths after the pivot."""
    project.write("a/x.md", "a/y.txt", "a/deep/z.md", "a/deep/w.txt", "b/v.txt")
    dockerfile = """FROM scratch
COPY --exclude=*.md --exclude=**/z.md a /one/
COPY --parents a/deep/w.txt b /two/
COPY --parents a/./deep/*.txt /three
"""
    info = project.build(dockerfile)
    assert project.paths(info) == [
        "/one/deep/w.txt",
        "/one/y.txt",
        "/three/deep/w.txt",
        "/two/a/deep/w.txt",
        "/two/b/v.txt",
    ]
    (project.directory / "a/x.md").write_text("other")
    assert project.build(dockerfile).id == info.id
    assert project.cached() == [2, 3, 4]
    with pytest.raises(BuildError, match="leaves nothing to copy"):
        project.build("FROM scratch\nCOPY --exclude=*.txt b/v.txt /\n")


def _tar() -> bytes:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w:gz") as archive:
        member = tarfile.TarInfo("inside")
        member.size = 2
        archive.addfile(member, io.BytesIO(b"in"))
    return stream.getvalue()


@contextmanager
def _serving(contents: dict[str, bytes]) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            content = contents.get(self.path)
            self.send_response(302 if self.path == "/away" else 200 if content is not None else 404)
            self.send_header("Content-Length", str(len(content or b"")))
            self.send_header("Last-Modified", "Thu, 01 Jan 2015 00:00:00 GMT")
            if self.path == "/away":
                self.send_header("Location", "file:///etc/passwd")
            self.end_headers()
            self.wfile.write(content or b"")

        def log_message(self, *arguments: object) -> None:
            del arguments

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def test_add_fetches_git_repositories(
    project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, serving_git: str
) -> None:
    """ADD checks out a branch, tag, commit or subdirectory. It keeps .git only on request."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    repository = tmp_path / "made"
    git = ["git", "-C", str(repository), "-c", "user.name=a", "-c", "user.email=a@b.c"]
    repository.mkdir()
    commands = ["init -q -b main", "add .", "commit -qm 1", "tag v1"]
    (repository / "sub").mkdir()
    (repository / "sub/f").write_text("one")
    for command in commands:
        subprocess.run([*git, *command.split()], check=True)
    (repository / "sub/f").write_text("two")
    subprocess.run([*git, "commit", "-qam", "2"], check=True)
    first = subprocess.run([*git, "rev-parse", "v1"], check=True, capture_output=True, text=True).stdout.strip()
    subprocess.run(["git", "clone", "-q", "--bare", repository, tmp_path / "served/r.git"], check=True)
    subprocess.run(["git", "-C", tmp_path / "served/r.git", "update-server-info"], check=True)
    url = f"{serving_git}/r.git"
    dockerfile = f"FROM scratch\nADD {url} /new/\nADD {url}#v1 /tag\nADD {url}#{first}:sub /folder\n"
    info = project.build(dockerfile)
    assert project.paths(info) == ["/folder/f", "/new/sub/f", "/tag/sub/f"]
    assert [project.text(info, path) for path in project.paths(info)] == ["one", "two", "one"]
    project.build(dockerfile)
    assert project.cached() == [2, 3, 4]
    assert "/.git/HEAD" in project.paths(project.build(f"FROM scratch\nADD --keep-git-dir {url} /\n"))
    for wrong, message in {
        "#none": "git says",
        "#-x": "is not a valid branch",
        "#v1:../x": "outside the repository",
        "#v1:x": "no directory x",
    }.items():
        with pytest.raises(BuildError, match=message):
            project.build(f"FROM scratch\nADD {url}{wrong} /\n")
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(BuildError, match="this node has no git"):
        project.build(f"FROM scratch\nADD {url} /\n")


def test_symbolic_chmod(project: Project) -> None:
    """--chmod accepts symbolic modes. X makes only directories and programs executable."""
    project.write("d/f", "d/program")
    (project.directory / "d/f").chmod(0o600)
    (project.directory / "d/program").chmod(0o700)
    info = project.build("FROM scratch\nCOPY --chmod=a+rX,o-r d /d\n")
    modes = {path: stat.S_IMODE(project.node(info, path).status.st_mode) for path in ("/d", "/d/f", "/d/program")}
    assert modes == {"/d": 0o751, "/d/f": 0o640, "/d/program": 0o751}


@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.from_regex(r"[ugoa]{0,2}[-+=]([rwxXst]{0,3}|[ugo])", fullmatch=True), min_size=1, max_size=3),
    st.integers(0, 0o7777),
    st.sampled_from(["file", "folder"]),
)
def test_symbolic_modes_match_chmod(
    tmp_path_factory: pytest.TempPathFactory, clauses: list[str], mode: int, kind: str
) -> None:
    """Every symbolic mode gives the same result as the system's chmod."""
    path = tmp_path_factory.getbasetemp() / f"chmod-{kind}"
    path.mkdir(exist_ok=True) if kind == "folder" else path.touch()
    path.chmod(mode)
    before = path.stat().st_mode
    change = read_mode(",".join(clauses))
    assert isinstance(change, ModeChange)
    subprocess.run(["sh", "-c", 'umask 0; chmod -- "$0" "$1"', ",".join(clauses), path], check=True)
    assert change.apply(before) == stat.S_IMODE(path.stat().st_mode)


def test_parents_takes_files_at_any_depth(project: Project) -> None:
    """As in Docker, `**` matches any number of directories with --parents, and one name without it."""
    project.write("a.py", "src/b.py", "src/x/y/c.py", "src/x/d.txt", "other/e.py")
    info = project.build(
        "FROM scratch\nCOPY --parents **/*.py /all/\nCOPY --parents ./src/./x/** /x/\nCOPY **/b.py /one\n"
    )
    assert project.paths(info) == [
        *("/all/a.py", "/all/other/e.py", "/all/src/b.py", "/all/src/x/y/c.py"),
        *("/one", "/x/x/d.txt", "/x/x/y/c.py"),
    ]


def test_add_downloads_urls(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    """A download gets mode 0600 and the server's timestamp, is unpacked on request, and is cached by content."""
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    contents = {"/dir/f%20x?q=1": b"text", "/t.tgz": _tar()}
    with _serving(contents) as site:
        dockerfile = (
            f"FROM scratch\nADD {site}/dir/f%20x?q=1 /d/\nADD {site}/t.tgz /t.tgz\nADD --unpack {site}/t.tgz /u/\n"
        )
        info = project.build(dockerfile)
        assert project.paths(info) == ["/d/f x", "/t.tgz", "/u/inside"]
        status = project.node(info, "/d/f x").status
        assert (status.st_mode & 0o777, status.st_uid, int(status.st_mtime)) == (0o600, 0, 1420070400)
        project.build(dockerfile)
        assert project.cached() == [2, 3, 4]
        contents["/dir/f%20x?q=1"] = b"changed"
        assert project.text(project.build(dockerfile), "/d/f x") == "changed"
        digest = hashlib.sha256(b"changed").hexdigest()
        project.build(f"FROM scratch\nADD --checksum=sha256:{digest} {site}/dir/f%20x?q=1 /f\n")
        for line, message in {
            f"--checksum=sha256:{'0' * 64} {site}/t.tgz /f": "its digest is sha256:",
            f"--checksum=md5:1 {site}/t.tgz /f": "cannot be checked",
            f"{site}/missing /f": "404",
            f"{site}/away /f": "download failed",
            f"{site}/ /f/": "has no file name",
            "--checksum=sha256:1 Dockerfile /f": "applies only to HTTP sources",
        }.items():
            with pytest.raises(BuildError, match=r"Dockerfile:2: ") as caught:
                project.build(f"FROM scratch\nADD {line}\n")
            assert message in str(caught.value)
    assert list((project.store.root / "staging").iterdir()) == []


def test_add_can_leave_an_archive_as_it_is(project: Project) -> None:
    """ADD --unpack=false copies a local archive."""
    (project.directory / "t.tgz").write_bytes(_tar())
    info = project.build("FROM scratch\nADD t.tgz /a/\nADD --unpack=false t.tgz /b/\n")
    assert project.paths(info) == ["/a/inside", "/b/t.tgz"]


def test_add_keeps_the_owners_within_an_archive(project: Project) -> None:
    """As in BuildKit, --chown applies to the destination directory but not to the unpacked files."""
    with tarfile.open(project.directory / "a.tar", "w") as archive:
        member = tarfile.TarInfo("f")
        member.uid, member.gid = 7, 8
        archive.addfile(member)
    tree = MergedTree(project.store.lower_dirs(project.build("FROM scratch\nADD --chown=1:2 a.tar /d/\n")))
    owners = {node.path: (node.status.st_uid, node.status.st_gid) for node in tree.walk(tree.root())}
    assert owners == {"/d": (1, 2), "/d/f": (7, 8)}


def test_destination_link_is_followed(project: Project) -> None:
    """COPY follows a link that is the destination, but replaces a link inside the destination directory."""
    project.write("new", "old/file")
    (project.directory / "new").write_text("new")
    (project.directory / "old/file").write_text("old")
    (project.directory / "old/link").symlink_to("file")
    info = project.build("FROM scratch\nCOPY old /a\nCOPY new /a/link\nCOPY old /b\n")
    tree = MergedTree(project.store.lower_dirs(info))
    links = [node.path for node in tree.walk(tree.root()) if node.is_symlink]
    assert (links, project.text(info, "/a/file"), project.text(info, "/b/file")) == (
        ["/a/link", "/b/link"],
        "new",
        "old",
    )


def test_pattern_may_match_nothing(project: Project) -> None:
    """`COPY package.json yarn.lock* ./` works without the lock file, but a literal name must exist."""
    project.write("package.json")
    dockerfile = "FROM scratch\nCOPY package.json yarn.lock* /app/\nCOPY nothing* /\n"
    assert project.paths(project.build(dockerfile)) == ["/app/package.json"]
    project.write("yarn.lock")
    assert project.paths(project.build(dockerfile)) == ["/app/package.json", "/app/yarn.lock"]
    with pytest.raises(BuildError, match=r"yarn\.lock2"):
        project.build("FROM scratch\nCOPY package.json yarn.lock2 /app/\n")


def test_working_directory_belongs_to_the_user(project: Project) -> None:
    """WORKDIR after USER creates a directory owned by that user, and leaves existing ones unchanged."""
    passwd = "COPY <<EOF /etc/passwd\napp:x:5:6::/:/bin/sh\nEOF\n"
    text = (
        f"FROM scratch\n{passwd}WORKDIR /root\nUSER app\nWORKDIR /root/x\nUSER 7:8\nWORKDIR y\nUSER who\nWORKDIR /z\n"
    )
    tree = MergedTree(project.store.lower_dirs(project.build(text)))
    owners = {node.path: (node.status.st_uid, node.status.st_gid) for node in tree.walk(tree.root())}
    assert owners == {
        **dict.fromkeys(("/etc", "/etc/passwd", "/root", "/z"), (0, 0)),
        "/root/x": (5, 6),
        "/root/x/y": (7, 8),
    }


def test_last_of_arg_and_env_wins(project: Project) -> None:
    """The later of an ARG and an ENV with the same name applies. Only the ENV value is stored in the image."""
    text = "FROM scratch\nENV a=env\nLABEL one=$a\nARG a=arg\nLABEL two=$a\nARG a\nENV b=$a a=env2\nLABEL three=$a\n"
    config = project.build(text).config
    assert config.labels == {"one": "env", "two": "arg", "three": "env2"}
    assert {"a=env2", "b=arg"} <= {*config.env}


def test_onbuild_runs_in_derived_images(project: Project) -> None:
    """ONBUILD triggers run once, at the start of a derived build. Errors identify the trigger."""
    project.write("f")
    base = project.build(
        "FROM scratch\nONBUILD ARG NAME=g\nONBUILD COPY f /$NAME\nONBUILD COPY <<EOF /h\nONBUILD text\nEOF\n"
        "ONBUILD ENV SET=1\n",
        tag="base",
    )
    assert project.paths(base) == []
    assert len(base.config.on_build) == 4
    child = project.build(
        "FROM base\nCOPY --from=base . /none/\nENV LATER=$SET\n", tag="child", build_args={"NAME": "n"}
    )
    assert project.paths(child) == ["/h", "/n"]
    assert project.text(child, "/h") == "ONBUILD text\n"
    assert "LATER=1" in child.config.env
    assert child.config.on_build == ()
    assert project.paths(project.build("FROM child\n")) == ["/h", "/n"]
    staged = project.build("FROM scratch AS one\nONBUILD COPY f /from-stage\nFROM one\n")
    assert project.paths(staged) == ["/from-stage"]


def test_source_date_epoch_makes_builds_reproducible(tmp_path: Path) -> None:
    """Two stores build the same image, with no timestamp later than SOURCE_DATE_EPOCH."""
    ids = []
    for name, dated_s in (("one", 2_000_000_000), ("two", 2_000_000_500)):
        (tmp_path / name).mkdir()
        project = Project(tmp_path / name)
        project.write("a/f", "old")
        os.utime(project.directory / "a/f", (dated_s, dated_s))
        os.utime(project.directory / "a", (dated_s, dated_s))
        os.utime(project.directory / "old", (5, 5))
        dockerfile = "FROM scratch\nWORKDIR /w\nCOPY a new/\nCOPY old .\nCOPY <<EOF /h\nx\nEOF\n"
        info = project.build(dockerfile, build_args={"SOURCE_DATE_EPOCH": "1700000000"})
        ids.append(info.id)
        assert info.created == "2023-11-14T22:13:20Z"
        tree = MergedTree(project.store.lower_dirs(info))
        times = {node.path: int(node.status.st_mtime) for node in tree.walk(tree.root())}
        assert max(times.values()) == 1_700_000_000
        assert times["/w/old"] == 1_700_000_000
    assert ids[0] == ids[1]
    with pytest.raises(BuildError, match="is not a number of seconds"):
        project.build("FROM scratch\n", build_args={"SOURCE_DATE_EPOCH": "today"})


def test_labels_names_and_platform_of_the_caller(project: Project) -> None:
    """The caller's labels override the Dockerfile's, all tags are assigned, and a Windows target is rejected."""
    info = project.build("FROM scratch\nLABEL a=1 b=2\n", tags=["x:1", "y:2"], labels={"a": "9"})
    assert dict(info.config.labels) == {"a": "9", "b": "2"}
    assert info.references == ("x:1", "y:2")
    with pytest.raises(BuildError, match=r"--platform: 'windows/amd64' is not a valid Linux platform"):
        project.build("FROM scratch\n", platform="windows/amd64")
    with pytest.raises(BuildError, match=r"--network=mine is unknown"):
        project.build("FROM scratch\n", run=RunSettings(network="mine"))


def test_absent_base_image_is_fetched_once(project: Project, tmp_path: Path) -> None:
    """FROM and COPY --from pull each missing image once."""
    project.write("f")
    requested: list[str] = []

    def fetch(name: str, _platform: str) -> None:
        requested.append(name)
        (tmp_path / "other").mkdir()
        (tmp_path / "other/Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /made\n")
        DirectoryBuilder(project.store, NoRunner()).build_directory(tmp_path / "other", tag=name)

    (project.directory / "Dockerfile").write_text("FROM far:1 AS a\nFROM far:1\nCOPY --from=a /made /again\n")
    info = DirectoryBuilder(project.store, NoRunner(), fetch_image=fetch).build_directory(project.directory)
    assert requested == ["far:1"]
    assert project.paths(info) == ["/again", "/made"]


def test_json_forms_expand_variables(project: Project) -> None:
    """COPY, ADD and VOLUME expand them in either form, as in Docker."""
    project.write("it's a")
    info = project.build("""FROM scratch\nENV A=a D=/data\nCOPY ["it's $A", "${D}/"]\nVOLUME ["$D", "/\\\\$D"]\n""")
    assert (project.paths(info), info.config.volumes) == (["/data/it's a"], ("/$D", "/data"))


def test_changed_attributes_are_copied_again(project: Project) -> None:
    """A file that has only gained an attribute, as after setcap, does not come from the cache."""
    project.write("a")
    project.build("FROM scratch\nCOPY a /\n")
    os.setxattr(project.directory / "a", "user.a", b"b")
    assert os.getxattr(project.node(project.build("FROM scratch\nCOPY a /\n"), "/a").source, "user.a") == b"b"


def test_hard_links_stay_linked(project: Project) -> None:
    """A copy of a directory holds each file once, and shares no inode with its source."""
    project.write("bin/a")
    os.link(project.directory / "bin/a", project.directory / "bin/b")
    info = project.build("FROM scratch AS one\nCOPY bin /bin\nFROM scratch\nCOPY --from=one --chown=7:7 / /x\n")
    first, second = (project.node(info, f"/x/bin/{name}").status for name in "ab")
    assert (second.st_ino, second.st_nlink, second.st_uid) == (first.st_ino, 2, 7)


def test_a_declared_proxy_is_part_of_the_cache_key(project: Project) -> None:
    """A step runs again if ARG or ENV changes the variable, but not if only the predefined argument does."""
    runs: list[StepCommand] = []

    class Recorder:
        def run(self, command: StepCommand, output: Output) -> int:  # noqa: ARG002
            runs.append(command)
            return 0

    for line, total in (("", 1), ("ARG NO_PROXY", 3)):
        (project.directory / "Dockerfile").write_text(f"FROM scratch\n{line}\nRUN true\n")
        for value in "ab":
            DirectoryBuilder(project.store, Recorder()).build_directory(
                project.directory, build_args={"NO_PROXY": value}
            )
        assert len(runs) == total
    assert "NO_PROXY=a" in runs[0].env
