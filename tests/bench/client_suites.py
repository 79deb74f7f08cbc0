"""Runs the integration tests of docker-py and aiodocker against dockerd and orch, and lists those that only orch fails.

    apt-get install iptables runc
    tests/scripts/install-clients.sh --long
    export PATH=$(tests/scripts/install-dockerd.sh):$PATH PYTHONPATH=tests
    tests/isolated.sh .venv/bin/python tests/bench/client_suites.py DIR

Both engines pull stand-ins for the public images from a mirror on loopback. The results stay in DIR, so that a run
with `--engine orch` is compared with the last run of dockerd.
"""

import argparse
import gzip
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from xml.etree import ElementTree as ET

import dockerd

from support.cluster.playground_driver import Playground, unique_subnet
from support.docker.clients import CACHE
from support.docs.stand_ins import base_layer, program_layer
from support.images.archives import config_of, directory_entry, entry, tar
from support.images.registries import Content, RealRegistry, image
from support.process_state import in_network_namespace

#: docker-py's tests of services, secrets, configs and nodes.
SWARM = ("api_service", "api_secret", "api_config", "models_nodes", "models_services")
#: The suites leave and create clusters, and aiodocker starts one in a container. These keep the existing one instead.
KEEP_CLUSTER = {
    "docker-py": """
from docker.api.swarm import SwarmApiMixin
SwarmApiMixin.init_swarm = lambda self, *args, **options: self.info()["Swarm"]["NodeID"]
SwarmApiMixin.leave_swarm = lambda self, force=False: True
""",
    "aiodocker": """
@pytest.fixture
async def swarm(docker):
    yield docker
""",
}
#: These test the client alone, or the creation of a cluster.
LEFT_OUT = ("*swarm_test.py", "*test_swarm.py", "*credentials*", "*context*", "*test_ssh.py", "*test_utils.py")
_Engine = tuple[Path, Path]


def stand_ins() -> dict[str, Content]:
    """Returns images made of Debian's programs, by the names that the suites use."""
    base = base_layer(Path(shutil.which("busybox") or "busybox"))

    compress = cache(partial(gzip.compress, compresslevel=1, mtime=0))

    def of(command: list[str], *layers: bytes, **settings: object) -> Content:
        config = config_of([base, *layers], Env=["PATH=/bin"], Cmd=command, **settings)
        return image([base, *layers], config=config, compress=compress)

    library = next(Path("/usr/lib").glob("python3.*/os.py")).parent
    modules = subprocess.run(
        ["tar", "--exclude=config-*", "-cC", "/", str(library)[1:]], capture_output=True, check=True
    ).stdout
    # With readline, a resize makes Python repeat a prompt that it printed before the client attached.
    readline = program_layer({"python": f"/usr/bin/{library.name}"}, *library.glob("lib-dynload/readline*"))
    python = modules, readline
    registry = program_layer({"registry": "docker-registry"})
    users = b"root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n"
    alpine = tar(*map(directory_entry, ("mnt", "var", "var/opt")), entry("etc/passwd", users))
    shell = ("alpine:3.10", "alpine:latest", "busybox:latest")
    pythons = ("python:latest", "python:3.13-alpine", "python:3.14-alpine")
    return {
        **{name: of(["/bin/sh"], alpine, Labels={"name": name}) for name in shell},
        **{name: of(["python"], *python, Labels={"name": name}) for name in pythons},
        "hello-world:latest": of(["echo", "Hello"]),
        "registry:2": of(["registry", "serve", "/etc/default.yml"], registry, ExposedPorts={"5000/tcp": {}}),
    }


@contextmanager
def running_dockerd(mirror: str, _directory: Path) -> Iterator[_Engine]:
    """Yields the socket and the network namespace of a dockerd."""
    with dockerd.swarm("--registry-mirror", mirror) as peer:
        yield peer.socket, peer.network


@contextmanager
def running_orch(mirror: str, directory: Path) -> Iterator[_Engine]:
    """Yields the Docker socket and the network namespace of a node."""
    (directory / "registries.yml").write_text(json.dumps({"docker.io": {"mirrors": [mirror]}}))
    os.environ["ORCH_REGISTRIES_FILE"] = str(directory / "registries.yml")
    playground = Playground(f"suites-{os.getpid()}", unique_subnet(2), directory)
    try:
        playground.up()
        yield playground.node.docker_socket, playground.node.namespace_path
    finally:
        playground.down()


def run_suite(suite: str, engine: _Engine, directory: Path, report: Path, options: Sequence[str]) -> None:
    """Runs a copy of a suite in the engine's network namespace, and writes a JUnit report."""
    tests = shutil.copytree(CACHE / suite / "tests", directory / suite / "tests")
    tests /= "integration" if suite == "docker-py" else ""
    with (tests / "conftest.py").open("a") as conftest:
        conftest.write(KEEP_CLUSTER[suite])
    env = {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "DOCKER_HOST": f"unix://{engine[0]}",
        "DOCKER_TEST_API_VERSION": "1.45",
        "TESTCONTAINERS_RYUK_DISABLED": "true",
    }
    command = [
        *("nsenter", f"--net={engine[1]}", str(CACHE / "client-suites/bin/python"), "-m", "pytest", str(tests)),
        *("-q", "--timeout=60", "--runxfail", "--tb=short", "-o", "asyncio_mode=auto", f"--junit-xml={report}"),
        *(f"--ignore-glob={pattern}" for pattern in LEFT_OUT),
        *options,
    ]
    with report.with_suffix(".log").open("w") as log:
        subprocess.run(command, cwd=directory / suite, env=env, stdout=log, stderr=log, check=False)


def run_engine(name: str, results: Path, options: Sequence[str]) -> None:
    """Runs both suites against a new engine."""
    running = {"dockerd": running_dockerd, "orch": running_orch}[name]
    with tempfile.TemporaryDirectory() as directory:
        mirror = RealRegistry(Path(directory))
        with mirror:
            for reference, content in stand_ins().items():
                repository, _, tag = reference.partition(":")
                mirror.push(f"library/{repository}", tag, content)
        with running(mirror.url, Path(directory)) as engine:
            in_network_namespace(engine[1], mirror.start)
            try:
                for suite in KEEP_CLUSTER:
                    run_suite(suite, engine, Path(directory), results / f"{name}-{suite}.xml", options)
            finally:
                mirror.stop()


def failures(results: Path, engine: str) -> dict[str, str]:
    """Returns the first line of each test's failure, or "" if it passed."""
    found = {}
    for report in sorted(results.glob(f"{engine}-*.xml")):
        for case in ET.parse(report).iter("testcase"):
            problems = (each for each in case if each.tag in ("failure", "error", "skipped"))
            messages = [(each.get("message") or each.tag).splitlines()[0] for each in problems]
            found[f"{case.get('classname')}::{case.get('name')}"] = messages[0] if messages else ""
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, metavar="DIR")
    parser.add_argument("--engine", choices=("dockerd", "orch"), help="run only this one")
    parser.add_argument("--only-swarm", action="store_true", help="run only docker-py's Swarm tests")
    arguments, pytest_options = parser.parse_known_args()
    if arguments.only_swarm:
        pytest_options += ["-k", " or ".join(f"{module}_test.py" for module in SWARM)]
    results = arguments.results.resolve()
    results.mkdir(exist_ok=True)
    for name in [arguments.engine] if arguments.engine else ["dockerd", "orch"]:
        run_engine(name, results, pytest_options)
    theirs, ours = failures(results, "dockerd"), failures(results, "orch")
    swarm = {test for test in ours if any(f".{module}_test." in test for module in SWARM)}
    for title, tests in (("docker-py's Swarm tests", swarm), ("The others", ours.keys() - swarm)):
        passing = sorted(test for test in tests if theirs.get(test) == "")
        only_orch = [test for test in passing if ours[test]]
        passed = sum(not ours[test] for test in tests)
        print(f"{title}: of {len(tests)}, dockerd passes {len(passing)} and orch {passed}.")
        print(f"Only orch fails {len(only_orch)}.", *(f"  {test}: {ours[test][-200:]}" for test in only_orch), sep="\n")


if __name__ == "__main__":
    main()
