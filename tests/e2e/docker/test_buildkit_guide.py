"""docs/guides/buildkit.md, with the BuildKit inside Debian 13's dockerd in place of the image ``moby/buildkit``."""

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, Result
from support.docker.clients import DockerCli, installed_client, user_env
from support.paths import ROOT

pytestmark = pytest.mark.long
GUIDE = ROOT / "docs/guides/buildkit.md"
#: buildx tries to pull the image before it takes the node's. Nothing listens on this port.
IMAGE = "127.0.0.1:1/buildkit:test"
FILES = {
    "Dockerfile": 'FROM test:1\nCOPY root /\nENTRYPOINT ["buildkitd"]\n',
    # Only with containerd's store does dockerd have the exporter that loads a result.
    "root/etc/docker/daemon.json": '{"features": {"containerd-snapshotter": true}}',
    "root/bin/buildkitd": """#!/bin/sh
exec dockerd --host tcp://127.0.0.1:2375 --tls=false --data-root /var/lib/buildkit --bridge none --iptables=false
""",
    # buildx runs `buildctl debug workers` until it succeeds, and then talks through `buildctl dial-stdio`.
    "root/bin/buildctl": """#!/bin/sh
[ "$1" = dial-stdio ] || exec wget -q -O /dev/null http://127.0.0.1:2375/_ping
exec nc 127.0.0.1 2375 -e /bin/upgrade 3<&0 4>&1
""",
    "root/bin/upgrade": r"""#!/bin/sh
printf 'POST /grpc HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n'
while read -r line && [ ${#line} -gt 1 ]; do :; done
exec 5<&0
dd bs=64k status=none <&5 >&4 &  # busybox's cat stalls between a pipe and a socket
dd bs=64k status=none <&3
kill $!
""",
    # dockerd insists on one, but the test's build runs no command.
    "root/bin/runc": "#!/bin/sh\nexit 1\n",
}


@pytest.fixture
def docker(playground: Playground, tmp_path: Path) -> Iterator[DockerCli]:
    """A docker command with buildx and its own builders, for a node that has `IMAGE`."""
    context = tmp_path / "image"
    for name, text in FILES.items():
        (context / name).parent.mkdir(parents=True, exist_ok=True)
        (context / name).write_text(text)
        (context / name).chmod(0o755)
    for name in ("dockerd", "containerd", "docker-proxy"):
        program = installed_client("dockerd-26", name)
        shutil.copy(program, context / "root/bin")
        libraries = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
        for library in re.findall(r"/(\S+) \(", libraries):
            (context / "root" / library).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(f"/{library}", context / "root" / library)
    playground.orch("image", "build", "--tag", IMAGE, str(context))
    shutil.rmtree(context)
    docker = DockerCli(playground, plugins=("buildx",))
    docker.env["DOCKER_CONFIG"] = str(shutil.copytree(docker.env["DOCKER_CONFIG"], tmp_path / "config", symlinks=True))
    yield docker
    docker("rm", "--force", "--volumes", "buildx_buildkit_buildkit0", ok=False)
    docker("volume", "rm", "buildx_buildkit_buildkit0_state", ok=False)
    docker("rmi", IMAGE, "kit:1", ok=False)


def test_the_guide_works(docker: DockerCli, playground: Playground, tmp_path: Path) -> None:
    """Over TLS and the socket, BuildKit builds what orch refuses. Each build leaves its image or says otherwise."""
    app = tmp_path / "app"
    app.mkdir()
    (app / "Dockerfile").write_text("FROM scratch\nCOPY f /f\n")
    (app / "f").write_text("word")
    admin = user_env(playground, tmp_path, "kit", "--role=admin")

    def run(command: str, env: dict[str, str] | None = None, *, ok: bool = True) -> Result:
        return docker(*shlex.split(command), env=env, cwd=app, ok=ok)

    def from_guide(start: str) -> str:
        lines = GUIDE.read_text().replace("\\\n", "").splitlines()
        (line,) = (line for line in lines if line.startswith(f"docker {start}"))
        return line.removeprefix("docker ")

    image = f"--driver-opt image={IMAGE}"
    create = f"{from_guide('buildx create --name')} {image}"
    assert "TLS data loaded from environment" in run(create, admin, ok=False).stderr
    run(from_guide("context create"), admin)
    run(f"{from_guide('buildx create production')} {image}", admin)
    assert "--output" in run("build --output ./result .", admin, ok=False).stderr  # orch's builder stays the default
    run(from_guide("buildx build --builder buildkit --output"), admin)
    assert (app / "result/f").read_text() == "word"
    run("buildx build --builder buildkit -t kit:1 .", admin)
    run("rmi kit:1")
    run("buildx prune --builder buildkit -f", admin)
    run(from_guide("buildx rm"), admin)
    run(from_guide("context rm"), admin)
    playground.orch("user", "rm", "kit")

    run(create.replace("--driver-opt default-load=true", ""))
    assert "only remain in the build cache" in run("buildx build --builder buildkit -t kit:1 .").stderr
    assert not run("images -q kit:1").stdout
    run("buildx build --builder buildkit --load -t kit:1 .")
    run("rmi kit:1")
    run(from_guide("buildx rm"))
    assert "buildx_buildkit" not in run("ps -a").stdout + run("volume ls").stdout
