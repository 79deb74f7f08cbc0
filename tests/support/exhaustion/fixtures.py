"""The hostile fixtures: a team's container, volume, image and configs, and registries that never finish an answer."""

import json
import ssl
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_playground.processes import ProcessId, identify
from orch_proto.objects_pb2 import Task
from orch_rpc.caller_categories import Callers
from support.cluster.playground_driver import Playground, on_node, wait_for
from support.compose.loading import load
from support.images import archives, registries

#: The name of the hostile team and of its stack.
STACK: Final = "hog"
#: The name of the stack's service, image, volume and network, and of one of its secrets and configs. They all have the
#: same name, so that a request finds a fixture whichever kind of object it is about.
NAME: Final = "hog_app"
#: A name of the team that no object has at first.
NEW_NAME: Final = "hog_new"
#: A directory of the container, and the volume, with very many files and a huge sparse one.
DIRECTORY: Final = "/files"
#: The port on which the container sends endless data.
PORT: Final = 8080
#: The service of another team.
BYSTANDER: Final = "calm_app"

_SCRIPT: Final = f"""
/bin/busybox --install -s /bin
for directory in {DIRECTORY} /volume; do
  mkdir -p $directory/many && cd $directory/many
  truncate -s 8G $directory/sparse
  seq 10000 | sed s/^/$(printf %0200d 0)/ | xargs touch
done
cd /
long=$(head -c 8000 /dev/zero | tr '\\0' a)
for number in $(seq 200); do sh -c "sleep 9999; : $long" & done
nc -ll -p {PORT} -e cat /dev/zero &
{{ head -c 1000000 /dev/zero | tr '\\0' a; echo :x:0:0::/:; }} >/etc/passwd
yes $long | head -n 2500
touch /ready
while yes $long | head -n 25; do sleep 0.2; done
"""
_CONFIGS: Final = ("app", *(f"large{number}" for number in range(4)))
#: The files beside the stack file.
_FILES: Final = {"secret": "s" * 500_000, **{name: name.ljust(500_000, "c") for name in _CONFIGS}}
_STACK_FILE: Final = json.dumps(
    {
        "services": {
            "app": {
                "image": NAME,
                "stop_signal": "KILL",
                "stdin_open": True,
                "volumes": ["app:/volume"],
                "networks": ["app"],
                "secrets": ["app"],
                "configs": _CONFIGS,
                "deploy": {"resources": {"limits": {"memory": "512M"}}},
            }
        },
        "volumes": {"app": {}},
        "networks": {"app": {}},
        "secrets": {"app": {"file": "secret"}},
        "configs": {name: {"file": name} for name in _CONFIGS},
    }
)


def endless_archive() -> bytes:
    """Returns the start of an archive, whose first file is so large that any further data belongs to it."""
    header = tarfile.TarInfo("upload")
    header.size = 4 << 30
    return header.tobuf()


@dataclass(frozen=True)
class User:
    """A user's certificate and key, and the roots that the user trusts."""

    name: str
    category: Callers
    certificate: bytes
    key: bytes
    roots: bytes
    #: The same, for the gateway.
    tls: ssl.SSLContext


def _create_user(playground: Playground, name: str, category: Callers, option: str) -> User:
    context = json.loads(playground.user_context(name, option))
    file = playground.folder / f"{name}.pem"
    file.write_text(context["certificate"] + context["key"])
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.load_verify_locations(cadata=context["roots"])
    tls.load_cert_chain(file)
    return User(name, category, *(context[key].encode() for key in ("certificate", "key", "roots")), tls)


class Fixtures:
    """The hostile objects in a playground, the users who ask for them, and the users who must not suffer from it."""

    def __init__(self, playground: Playground, busybox: Path, remote_images: list[str]) -> None:
        self.playground = playground
        #: The references of images in the hostile registries.
        self.remote_images = remote_images
        playground.orch("team", "create", STACK, "--memory", "2G")
        playground.orch("team", "create", "calm")
        self.reader = _create_user(playground, "reader", Callers.READ, "--role=read")
        self.member = _create_user(playground, "member", Callers.DEPLOY, f"--team={STACK}")
        #: Makes the calls that the other two may not make.
        self.operator = _create_user(playground, "operator", Callers.ADMIN, "--role=admin")
        self.bystanders = (
            _create_user(playground, "colleague", Callers.DEPLOY, "--team=calm"),
            _create_user(playground, "administrator", Callers.ADMIN, "--role=admin"),
        )
        self._image = playground.folder / "image.tar"
        self._image.write_bytes(_image_archive(busybox))
        self._stack_file = Path(playground.file(_STACK_FILE))
        for name, content in _FILES.items():
            self._stack_file.with_name(name).write_text(content)
        self.stack_spec = load(_STACK_FILE, files=_FILES, stack=STACK).spec
        self._process: ProcessId | None = None
        self.restore()
        bystander = {"image": "calm_app", "command": ["/bin/busybox", "sleep", "9999"], "stop_signal": "KILL"}
        playground.deploy("calm", json.dumps({"services": {"app": bystander}}))

    @property
    def is_container_alive(self) -> bool:
        """Whether the container of `task` still exists. A call may end it, and so may its own memory limit."""
        return self._process is not None and self._process.is_alive()

    def resume(self) -> None:
        """Resumes the container if a call has paused it."""
        if any(task.status.paused for task in self.playground.running(NAME)):
            self.playground.orch("unpause", self.task.id, ok=False)  # The status may be out of date.

    def restore(self) -> None:
        """Deploys the hostile stack, and waits until its container is ready."""
        playground = self.playground
        playground.orch("image", "load", "--input", str(self._image))
        playground.orch("deploy", "--stack", STACK, str(self._stack_file))

        def ready_tasks() -> list[Task]:
            # The manager may not know yet that the previous task has ended.
            return [task for task in playground.running(NAME) if _is_ready(task)]

        (self.task,) = wait_for(ready_tasks, "the container to create its files", 120)
        self.service = playground.services()[NAME]
        self._process = identify(self.task.status.container.pid)


def _is_ready(task: Task) -> bool:
    return Path(f"/proc/{task.status.container.pid}/root/ready").exists()


def _layer(busybox: Path) -> bytes:
    return archives.tar(
        *(archives.directory_entry(name) for name in ("bin", "etc")),
        archives.entry("bin/busybox", busybox.read_bytes(), mode=0o755),
        archives.entry("script", _SCRIPT.encode()),
    )


def _large_config(layer: bytes) -> bytes:
    labels = {f"label{number}": "l" * 1000 for number in range(900)}
    return archives.config_of([layer], Cmd=["/bin/busybox", "sh", "/script"], Env=["PATH=/bin"], Labels=labels)


def _image_archive(busybox: Path) -> bytes:
    layer = _layer(busybox)
    return archives.docker_save(([layer], [f"{NAME}:latest", "calm_app:latest"]), config=_large_config(layer))


@contextmanager
def hostile_fixtures(playground: Playground, busybox: Path) -> Iterator[Fixtures]:
    """Creates the fixtures in a playground of one node. The registries listen on that node's loopback."""
    with ExitStack() as stack:
        endless, slow = (stack.enter_context(on_node(playground.node, registries.FaultyRegistry)) for _ in range(2))
        endless.status = endless.endless = 200
        layer = _layer(busybox)
        slow.put("latest", registries.image([layer], config=_large_config(layer)))
        slow.pause_s = 0.5
        yield Fixtures(playground, busybox, [f"{registry.host}/{NAME}" for registry in (endless, slow)])
