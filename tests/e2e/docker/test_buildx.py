"""Plain ``docker build``, buildx and Compose, which speak BuildKit's protocols to orch's own builder."""

import functools
import http.server
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.commands import records
from support.cluster.node_registry import busybox_image, registry_on_first_node
from support.cluster.playground_driver import COMMAND_TIMEOUT_S, Playground, Result, on_node, wait_for
from support.docker.clients import DockerCli, installed_client, user_env
from support.images.archives import entry, tar
from support.images.registries import USER, needs_registry

pytestmark = pytest.mark.long


@dataclass
class Project:
    """A directory with a Dockerfile that copies `word` to ``/f``, and a docker command that runs in it."""

    docker: DockerCli
    directory: Path
    word: str

    def __call__(self, command: str, *, ok: bool = True, stdin: str = "", env: dict[str, str] | None = None) -> Result:
        return self.docker(*command.split(), ok=ok, stdin=stdin, env=env, cwd=self.directory)

    def write(self, name: str, text: str) -> None:
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def dockerfile(self, *lines: str) -> None:
        self.write("Dockerfile", "\n".join(("FROM test:1", *lines, "")))

    def content(self, image: str = "bx:1") -> str:
        """Returns ``/f`` of an image on the node."""
        return self(f"run --rm --pull never --network none {image} cat /f").stdout.strip()

    def refusal(self, command: str, env: dict[str, str] | None = None) -> str:
        """Returns the output of a command that must fail."""
        result = self(command, ok=False, env=env)
        assert result.status != 0, result
        return result.stdout + result.stderr


def _project(playground: Playground, directory: Path, package: str) -> Iterator[Project]:
    docker = DockerCli(playground, plugins=("compose",))
    plugins = directory / "config/cli-plugins"
    shutil.copytree(Path(docker.env["DOCKER_CONFIG"], "cli-plugins"), plugins, symlinks=True)
    (plugins / "docker-buildx").symlink_to(installed_client(package, "docker-buildx"))
    docker.env["DOCKER_CONFIG"] = str(plugins.parent)
    project = Project(docker, directory / "app", secrets.token_hex(8))
    project.write("f", project.word)
    project.dockerfile("COPY f /f")
    before = set(project("images -aq").stdout.split())
    yield project
    if made := set(project("images -aq").stdout.split()) - before:
        docker("rmi", "-f", *made)


@pytest.fixture
def newest(playground: Playground, tmp_path: Path) -> Iterator[Project]:
    """A project for the newest buildx."""
    yield from _project(playground, tmp_path, "compose")


@pytest.fixture(params=["compose", "dockerd-26"], ids=["newest", "0.13"])
def project(playground: Playground, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Project]:
    """A project for the newest buildx, and one for Debian 13's."""
    yield from _project(playground, tmp_path, request.param)


@pytest.mark.guarantee("Compose files and Docker tools work")
@pytest.mark.slow
def test_the_plain_commands_build(newest: Project) -> None:
    """Each of the three builds from a local base image, and leaves its image on the node."""
    newest("build -t bx:1 .")
    assert newest.content() == newest.word
    newest.write("f", "second")
    newest("buildx build -t bx:1 .")
    assert newest.content() == "second"
    newest.write("f", "third")
    newest.write("compose.yml", "services: {a: {build: ., command: cat /f, network_mode: none}}")
    try:
        assert "| third" in newest("compose -p bx up --build --pull never").stdout
    finally:
        newest("compose -p bx down")


def test_options_reach_the_builder(project: Project) -> None:
    """Arguments, labels, hosts, limits and the target apply. The second build is cached, and prints its ID."""
    command = "RUN (echo $A; grep -c -e db -e node /etc/hosts; ulimit -n) >/f"
    project.write("other", f"# syntax=docker/dockerfile:1\nFROM test:1 AS a\nARG A\n{command}\nFROM absent\n")
    options = f"-f other --target a --build-arg A={project.word} --label l=2 --ulimit nofile=99 --shm-size 1m"
    options += " --add-host db:10.0.0.1 --add-host node:host-gateway --provenance=false"
    assert "WARNING" not in project(f"build --load -t bx:1 {options} .").stderr
    assert project.content().split() == [project.word, "2", "99"]
    assert "CACHED" in project(f"build {options} .").stderr
    printed = project(f"build -q --iidfile ../id {options} .").stdout.strip()
    assert printed == (project.directory / "../id").read_text()
    assert project("inspect -f {{.Id}},{{.Config.Labels.l}} bx:1").stdout == f"{printed},2\n"
    assert "CACHED" not in project(f"build --no-cache {options} .").stderr


def test_contexts_arrive_whole(project: Project) -> None:
    """Small and large files, links and odd names arrive, except what is ignored. So does a later change."""
    for number in range(300):
        project.write(f"d/{number}", str(number))
    for name in ("d/e/no.log", "d/keep.log", "d/ü x", "lib/used/one", "lib/unused"):
        project.write(name, name)
    for name in ("big", "bigger"):
        (project.directory / "d" / name).write_bytes(os.urandom(defaults.BUILDX_EARLY_BYTES + 1))
    os.link(project.directory / "d/big", project.directory / "d/hard")
    os.mkfifo(project.directory / "a-pipe")
    (project.directory / "soft").symlink_to("f")
    project.write(".dockerignore", "**/*.log\n!/d/keep.log\n")
    project.dockerfile(
        "COPY . /c",
        "COPY --from=lib used /used",
        "RUN cd /c && test ! -e d/e/no.log -a -L soft -a -e /used/one && md5sum d/*[0-9a-df-z] >/f",
    )
    for _ in range(2):
        project("build --build-context lib=lib -t bx:1 .")
        sums = subprocess.check_output("md5sum d/*[0-9a-df-z]", shell=True, cwd=project.directory, text=True)
        assert sorted(project.content().splitlines()) == sorted(sums.splitlines())
        project.write("d/7", "8")


@pytest.mark.slow
def test_a_file_of_another_folder_is_not_reused(newest: Project) -> None:
    """Neither the folders' names, the image's name, nor the files' sizes and times tell the two builds apart."""
    for colour in ("blue", "pink"):
        newest.write(f"{colour}/app/Dockerfile", "FROM test:1\nCOPY f /f\n")
        newest.write(f"{colour}/app/f", colour)
        os.utime(newest.directory / colour / "app/f", (1e9, 1e9))
        newest(f"build -t bx:1 {colour}/app")
        assert newest.content() == colour


def test_standard_input_and_urls(project: Project, playground: Playground) -> None:
    """Standard input is a Dockerfile or an archive. The node fetches a URL, also for a named context."""
    project("build -t bx:1 -f - .", stdin="FROM test:1\nCOPY f /f\n")
    assert project.content() == project.word
    archive = tar(entry("Dockerfile", b"FROM test:1\nCOPY f /f\n"), entry("f", b"archived"))
    project("build -t bx:1 -", stdin=archive.decode())
    assert project.content() == "archived"
    (project.directory / "a.tar").write_bytes(archive)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=project.directory)
    with on_node(playground.node, lambda: http.server.HTTPServer(("127.0.0.1", 0), handler)) as server:
        url = f"http://127.0.0.1:{server.server_port}/a.tar"
        threading.Thread(target=server.serve_forever).start()
        try:
            project(f"build -t bx:url {url}")
            project(f"build -t bx:both -f - {url}", stdin="FROM test:1\nCOPY f /g\nRUN cat /g /g >/f\n")
            project.dockerfile("COPY --from=far f /f")
            project(f"build -t bx:named --build-context far={url} .")
        finally:
            server.shutdown()
    assert [project.content(f"bx:{tag}") for tag in ("url", "both", "named")] == [
        "archived",
        "archived" * 2,
        "archived",
    ]


def test_secrets_and_agents_come_on_demand(project: Project) -> None:
    """A secret's ID may be a variable, and an agent answers a step. The gateway's own are never used."""
    project.dockerfile("ARG ID=s", "RUN --mount=type=secret,id=$ID,required cp /run/secrets/s /f")
    assert "needs the secret s" in project.refusal("build --no-cache .")
    project("build --no-cache --secret id=s,src=f -t bx:1 .")
    assert project.content() == project.word

    subprocess.run(["ssh-keygen", "-qN", "", "-t", "ed25519", "-f", project.directory / "key"], check=True)
    programs = [Path(shutil.which("ssh-add") or "ssh-add")]
    programs += map(Path, re.findall(r"/\S+", subprocess.check_output(["ldd", programs[0]], text=True)))
    for path in programs:
        (target := project.directory / "root" / path.relative_to("/")).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)
    project.dockerfile("COPY root /", f"RUN --mount=type=ssh,required {programs[0]} -L >/f")
    assert "--ssh" in project.refusal("build --no-cache --ssh other=key .")
    project("build --no-cache --ssh default=key -t bx:1 .")
    assert project.content().split()[1] == (project.directory / "key.pub").read_text().split()[1]


def test_only_the_used_part_of_a_context_is_sent(project: Project, playground: Playground) -> None:
    """A file above the limit does no harm beside the sources. The trigger of a base image still gets all files."""
    commands = (
        lambda: project("build -t bx:1 ."),
        lambda: playground.orch("build", "-t", "bx:1", str(project.directory)),
    )
    project.write("data/huge", "")
    os.truncate(project.directory / "data/huge", 5 << 30)
    for line in ("COPY f /f", f"RUN echo {project.word} >/f"):
        project.dockerfile(line)
        for build in commands:
            build()
            assert project.content() == project.word
    (project.directory / "data/huge").unlink()
    project.dockerfile("ONBUILD COPY . /all")
    project("build -t bx:base .")
    project.write("Dockerfile", "FROM bx:base\nRUN cp /all/f /f\n")
    for number, build in enumerate(commands):
        project.write("f", str(number))
        assert "ERROR" not in build().stderr
        assert project.content() == str(number)


@needs_registry
def test_the_clients_login_pulls_and_pushes(project: Project, playground: Playground, busybox: str) -> None:
    """After docker login, a private base image and --push work, and the metadata has the registry's digest."""
    with registry_on_first_node(playground, requires_login=True) as real:
        on_node(playground.node, lambda: real.push("base", "1", busybox_image(busybox, project.word)))
        project.write("Dockerfile", f"FROM {real.host}/base:1\nCOPY f /f\n")
        project.refusal("build .")
        project(f"login -u {USER[0]} --password-stdin {real.host}", stdin=USER[1])
        project(f"build --push --metadata-file ../metadata -t {real.host}/app:1 .")
        digest = json.loads((project.directory / "../metadata").read_text())["containerimage.digest"]
        project(f"rmi {real.host}/app:1")
        project(f"pull {real.host}/app@{digest}")
        assert project.content(f"{real.host}/app@{digest}") == project.word


@needs_registry
def test_platforms_and_the_shared_cache(project: Project, playground: Playground) -> None:
    """Each platform gets the context, and a stage comes back from the cache after a prune."""
    with registry_on_first_node(playground) as real:
        project.write("Dockerfile", "FROM scratch\nCOPY f /f\n")
        platforms = f"build --platform linux/amd64,linux/arm64 --push -t {real.host}/multi:1 ."
        project(platforms)
        project(f"tag test:1 {real.host}/multi:1")  # an old buildx pushes the name again, which must not send this
        project(platforms)
        project(f"pull --platform linux/arm64 {real.host}/multi:1")
        assert project(f"inspect -f {{{{.Architecture}}}} {real.host}/multi:1").stdout == "arm64\n"

        project.dockerfile("RUN cat /proc/sys/kernel/random/uuid >/f", "FROM test:1", "COPY --from=0 /f /f")
        project(f"build --no-cache --cache-to type=registry,ref={real.host}/cache,mode=max -t bx:1 .")
        first = project.content()
        project("rmi bx:1")
        assert "orch-build" in project("buildx du").stdout
        project("builder prune -f")
        project(f"build --cache-from {real.host}/cache -t bx:1 .")
        assert project.content() == first


@needs_registry
def test_a_push_during_a_bake_is_real(project: Project, playground: Playground) -> None:
    """Only the push that an old buildx repeats is skipped, although the client stays connected."""
    with registry_on_first_node(playground) as real:
        name = f"{real.host}/app:latest"
        pushed = {"dockerfile-inline": "FROM scratch\nCOPY f /f", "tags": [name], "platforms": ["linux/arm64"]}
        targets = {
            "pushed": pushed | {"output": ["type=registry"]},
            "later": {
                "dockerfile-inline": "FROM test:1\nRUN echo run$((1+1)); sleep 1000",
                "contexts": {"first": "target:pushed"},
            },
        }
        project.write("docker-bake.json", json.dumps({"target": targets}))
        command = [project.docker.program, "buildx", "bake", "--progress=plain", *targets]
        options = {"env": project.docker.env, "stderr": subprocess.PIPE, "start_new_session": True}
        with subprocess.Popen(command, text=True, cwd=project.directory, **options) as client:
            try:
                assert any("run2" in line for line in client.stderr)
                project(f"tag test:1 {name}")
                for arguments in (f"--all-tags {real.host}/app", name):
                    assert "digest: sha256:" in project(f"push {arguments}").stdout
            finally:
                os.killpg(client.pid, signal.SIGKILL)
        project(f"rmi {name}")


@needs_registry
def test_a_base_for_several_platforms_must_be_pushed(project: Project, playground: Playground) -> None:
    """No node can store it. The refusal says so, and its advice works."""
    with registry_on_first_node(playground) as real:
        both = {"platforms": ["linux/amd64", "linux/arm64"], "dockerfile-inline": "FROM scratch\nCOPY f /f"}
        child = {"dockerfile-inline": "FROM base", "contexts": {"base": "target:base"}, "tags": [f"{real.host}/app"]}
        targets = {"base": both | {"tags": [f"{real.host}/base"]}, "app": both | child}
        project.write("docker-bake.json", json.dumps({"target": targets}))
        assert "base of another target" in project.refusal("buildx bake --push app")
        project("buildx bake --push app base")


def test_bake_builds_targets_on_each_other(project: Project) -> None:
    """More targets than may run at once share a context, and one is the base of the others."""
    child = {"dockerfile-inline": "FROM base\nCOPY f /g", "contexts": {"base": "target:base"}}
    children = {f"t{number}": child | {"tags": [f"bx:{number}"]} for number in range(defaults.BUILDX_BUILDS + 2)}
    bake = {"group": {"default": {"targets": [*children]}}, "target": {"base": {}, **children}}
    project.write("docker-bake.json", json.dumps(bake))
    project("buildx bake")
    assert project.content() == project.word
    assert len(project("images -q bx").stdout.split()) == len(children)


def test_compose_builds_services_on_each_other(newest: Project) -> None:
    """Services share a context, or use another's image as one."""
    plain = {"build": ".", "command": "cat /f", "network_mode": "none"}
    linked = plain | {"build": {"dockerfile_inline": "FROM first", "additional_contexts": {"first": "service:a"}}}
    newest.write("compose.yml", json.dumps({"services": {"a": plain, "b": plain, "c": linked}}))
    try:
        assert newest("compose -p bx up --build --pull never").stdout.count(f"| {newest.word}") == 3
    finally:
        newest("compose -p bx down")


def test_an_old_compose_builds(newest: Project) -> None:
    """Version 2 speaks to the builder itself, with options of its own."""
    plugin = Path(newest.docker.env["DOCKER_CONFIG"], "cli-plugins/docker-compose")
    plugin.unlink()
    plugin.symlink_to(installed_client("compose-2", "docker-compose"))
    newest.write("compose.yml", "services: {a: {build: ., command: cat /f, network_mode: none}}")
    try:
        assert f"| {newest.word}" in newest("compose -p bx up --build --pull never").stdout
    finally:
        newest("compose -p bx down")


def test_nothing_is_ignored_silently(project: Project) -> None:
    """What orch cannot do is refused by name, and a build that names no image says so."""
    for options, name in (
        ("-o ../out", "--output type=local"),
        ("-o type=docker,dest=../out.tar", "--output type=docker"),
        ("--provenance=true", "--provenance"),
        ("--sbom=true", "--sbom"),
        ("--cgroup-parent x", "cgroup-parent"),
        ("--load --annotation a=b", "annotation"),
        ("--build-arg BUILDKIT_SYNTAX=other/frontend", "BUILDKIT_SYNTAX"),
    ):
        refusal = project.refusal(f"build {options} .")
        assert (name in refusal, "Use BuildKit" in refusal) == (True, True), refusal
    assert "--cache-to type=gha" in project.refusal("build --cache-to type=gha,url=http://localhost,token=t .")
    assert "--filter" in project.refusal("builder prune -f --filter until=1h")
    assert "cannot read absent" in project.refusal("build -f absent .")
    assert "gets no name" in project("build -t bx:1 .", env={"BUILDX_NO_DEFAULT_LOAD": "1"}).stderr
    project.write("Dockerfile", "# syntax=other/frontend\nFROM test:1\nRUN echo $((6*7))oops; exit 3\n")
    failure = project.refusal("build .")
    assert all(text in failure for text in ("other/frontend", "42oops", "Dockerfile:3", "exit code 3")), failure


def test_checks_and_policies_are_refused(newest: Project) -> None:
    """Only BuildKit has a linter, enforces a policy, or reads a remote bake file."""
    assert "--check" in newest.refusal("build --check .")
    assert "Use BuildKit" in newest.refusal("buildx bake git://127.0.0.1:1/a.git")
    newest.write("Dockerfile.rego", 'package docker\ndecision := {"allow": false}\n')
    assert "a source policy" in newest.refusal("build .")


@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGKILL])
def test_cancelling_ends_the_step(project: Project, signal_number: int) -> None:
    """The step's output arrives while it runs, and its process ends with the client."""
    sleep = f"sleep {1_000_000 + secrets.randbelow(1_000_000_000)}"  # pgrep sees the whole machine
    project.dockerfile(f"RUN echo run$((1+1)); {sleep}")

    def steps() -> list[object]:
        found = subprocess.run(["pgrep", "-fx", sleep], capture_output=True, check=False)
        return [*found.stdout.split()]

    command = [project.docker.program, "build", "-t", "bx:1", project.directory]
    options = {"env": project.docker.env, "stderr": subprocess.PIPE, "start_new_session": True}
    with subprocess.Popen(command, text=True, **options) as client:
        assert any("run2" in line for line in client.stderr)
        wait_for(steps, "the step")
        os.killpg(client.pid, signal_number)
        client.communicate(timeout=COMMAND_TIMEOUT_S)
    wait_for(lambda: not steps(), "the end of the step")
    assert not project("images -q bx").stdout


def test_roles_and_teams_apply_over_tls(project: Project, playground: Playground, tmp_path: Path) -> None:
    """A member builds the team's images only. A reader is told why, and buildx does not fall back to a container."""
    with playground.team("kiln"):
        member = user_env(playground, tmp_path, "kim", "--team=kiln")
        project.dockerfile("RUN --mount=type=secret,id=s cp /run/secrets/s /f")
        project("build --no-cache --secret id=s,src=f -t kiln_web .", env=member)
        assert project.content("kiln_web") == project.word
        project("rmi kiln_web")
        assert "team kiln builds only" in project.refusal("build -t bank .", member)
        assert "host's network needs" in project.refusal("build --network host .", member)
        assert "needs the admin role" in project.refusal("build -o type=oci,dest=../out.tar .", member)
        assert "denied" in project.refusal("builder prune -f", member)
    name = f"rita-{project.word}"
    reader = user_env(playground, tmp_path, name, "--role=read")
    assert "needs the role deploy" in project.refusal("build .", reader)
    assert wait_for(lambda: records(playground, f"caller={name}"), "the denial in the audit log")
    playground.orch("user", "rm", name)
    assert "buildx_buildkit" not in project("ps -a").stdout


@needs_registry
def test_a_team_pushes_with_its_login(project: Project, playground: Playground, tmp_path: Path) -> None:
    """The image and the cache reach the registry, although the team may not assign their names on a node."""
    with playground.team("kiln"), registry_on_first_node(playground, requires_login=True) as real:
        member = user_env(playground, tmp_path, "kim", "--team=kiln")
        build = f"build --push -t {real.host}/app:1 --cache-to type=registry,ref={real.host}/app:cache ."
        assert "docker login" in project.refusal(build, member)
        project(f"login -u {USER[0]} --password-stdin {real.host}", stdin=USER[1], env=member)
        assert "WARNING" not in project(build, env=member).stderr
        project(f"pull {real.host}/app:1")
        assert project.content(f"{real.host}/app:1") == project.word
        assert "CACHED" in project(f"build --cache-from {real.host}/app:cache .").stderr
