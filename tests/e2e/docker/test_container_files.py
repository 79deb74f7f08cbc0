"""A standalone container owns its writable layer, its anonymous volumes and its log until it is removed."""

from collections.abc import Iterator

import pytest

from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import DockerCli

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("no task gets stale data")]
RUN = ("run", "-d", "--stop-timeout=0")
SLEEP = ("test:1", "sleep", "600")


@pytest.fixture(scope="module", autouse=True)
def remove_default_network(playground: Playground) -> Iterator[None]:
    yield
    playground.orch("network", "rm", "standalone", ok=False)


@pytest.mark.parametrize("options", [(), ("--storage-opt", "size=32m")], ids=["plain", "sized"])
def test_files_outlive_a_run(docker: DockerCli, options: tuple[str, ...]) -> None:
    """The layer, an anonymous volume and the log survive a restart and a kill."""
    script = "echo run | tee -a /conf /data/db; exec sleep 600"
    docker(*RUN, *options, "--name=keeps", "-v", "/data", "test:1", "sh", "-c", script)
    try:
        wait = ("exec", "keeps", "sh", "-c", "until [ $(wc -l </data/db) = $0 ]; do sleep 0.05; done")
        docker(*wait, "1")
        docker("restart", "keeps")
        docker(*wait, "2")
        docker("kill", "keeps")
        docker("start", "keeps")
        docker(*wait, "3")
        assert docker("exec", "keeps", "cat", "/conf").stdout == "run\n" * 3
        docker("stop", "keeps")
        assert docker("logs", "-f", "keeps").stdout == "run\n" * 3
    finally:
        docker("rm", "-fv", "keeps")


def volumes_of(docker: DockerCli, *filters: str) -> set[str]:
    return set(docker("volume", "ls", "-q", *(f"--filter={each}" for each in filters)).stdout.split())


def test_a_stopped_container_keeps_its_volumes_and_its_image(docker: DockerCli, playground: Playground) -> None:
    """Neither can be removed or pruned, and a tag that moves changes nothing. After ``rm`` they are free at once."""
    before = volumes_of(docker)
    playground.orch("image", "build", "-t", "held:1", context(playground, "FROM test:1\nVOLUME /own\nENV AGE=old"))
    image_id = docker("image", "inspect", "-f", "{{.Id}}", "held:1").stdout.strip()
    docker("run", "--name=holder", "-v", "held:/data", "held:1", "sh", "-c", "echo $AGE")
    held = volumes_of(docker) - before
    assert len(held) == 2
    assert not held & volumes_of(docker, "dangling=true")
    docker("volume", "prune", "-f")
    for command in (*(("volume", "rm", name) for name in held), ("rmi", "held:1")):
        assert docker(*command, ok=False).status
    assert "holder" in playground.orch("volume", "rm", "held", ok=False).stderr
    playground.orch("image", "build", "-t", "held:1", context(playground, "FROM test:1\nENV AGE=new"))
    docker("image", "prune", "-f")
    assert docker("start", "-a", "holder").stdout == "old\n"
    assert docker("inspect", "-f", "{{.Image}}", "holder").stdout.strip() == image_id
    assert playground.orch("logs", "--raw", "holder").stdout == "old\nold\n"
    docker("rm", "holder")
    assert held <= volumes_of(docker, "dangling=true")
    assert held - {"held"} <= volumes_of(docker, "label=com.docker.volume.anonymous")
    docker("rmi", "held:1", image_id)
    docker("volume", "prune", "-f")
    assert volumes_of(docker) - before == {"held"}
    docker("volume", "rm", "held")


def test_anonymous_volumes_continue_request(docker: DockerCli, playground: Playground) -> None:
    """``--rm`` and ``rm -v`` delete them, unless another container uses them or has only borrowed them by name."""
    before = volumes_of(docker)
    docker("run", "--rm", "-v", "/data", "test:1", "true")
    assert volumes_of(docker) == before
    for client in (docker, playground.orch):
        docker(*RUN, "--name=owner", "-v", "/data", *SLEEP)
        assert not client("rm", "-f", "-v", "owner").stderr
        assert volumes_of(docker) == before
    docker("run", "--name=owner", "-v", "/data", "test:1", "touch", "/data/file")
    (volume,) = volumes_of(docker) - before
    docker("create", "--name=guest", "-v", f"{volume}:/data", "test:1", "true")
    docker("rm", "-v", "owner")
    docker("rm", "-v", "guest")
    assert docker("run", "--rm", "-v", f"{volume}:/data", "test:1", "ls", "/data").stdout == "file\n"
    docker("volume", "rm", volume)


def test_a_borrowed_volume_outlives_its_task(docker: DockerCli, playground: Playground) -> None:
    """A service's task does not take its anonymous volume along while a container has it through --volumes-from."""
    before = volumes_of(docker)
    here = f"--constraint=node.id=={docker('info', '-f', '{{.Swarm.NodeID}}').stdout.strip()}"
    options = ("--name=lender", here, "--stop-grace-period=0s", "--mount=type=volume,target=/data")
    docker("service", "create", "-d", *options, *SLEEP)
    wait_for(lambda: docker("ps", "-qf", "name=lender").stdout, "the task")
    lender = docker("ps", "-qf", "name=lender").stdout.strip()
    docker("exec", lender, "touch", "/data/file")
    docker("create", "--name=borrower", f"--volumes-from={lender}", "test:1", "ls", "/data")
    try:
        playground.orch("service", "rm", "lender")
        wait_for(lambda: not docker("ps", "-aqf", "name=lender").stdout, "the task's removal")
        assert docker("start", "-a", "borrower").stdout == "file\n"
    finally:
        docker("rm", "-f", "borrower")
        docker("volume", "rm", *volumes_of(docker) - before, ok=False)


def test_the_log_spans_a_crash_loop(docker: DockerCli, playground: Playground) -> None:
    """Each line appears once, whichever run is the latest."""
    script = "echo >>/runs; wc -l </runs; exit 3"
    docker(*RUN, "--name=loop", "--restart=always", "test:1", "sh", "-c", script)
    try:
        wait_for(lambda: len(docker("logs", "loop").stdout.split()) >= 4, "four runs")
        for lines in (docker("logs", "-f", "loop"), playground.orch("logs", "--raw", "loop")):
            numbers = list(map(int, lines.stdout.split()))
            assert numbers == list(range(1, max(len(numbers), 4) + 1))
        assert len(docker("logs", "--tail=2", "loop").stdout.split()) == 2
    finally:
        docker("rm", "-f", "loop")


def test_prune_reports_the_space_of_the_layers(docker: DockerCli) -> None:
    docker("run", "--label=big", "test:1", "dd", "if=/dev/urandom", "of=/file", "bs=1M", "count=2")
    assert "reclaimed space: 2." in docker("container", "prune", "-f", "--filter=label=big").stdout


def context(playground: Playground, dockerfile: str) -> str:
    """Returns a build context with only a Dockerfile."""
    directory = playground.folder / "only-dockerfile"
    directory.mkdir(exist_ok=True)
    (directory / "Dockerfile").write_text(dockerfile)
    return str(directory)
