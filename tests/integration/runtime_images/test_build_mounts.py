"""RUN with mounts, networks and interpreters, on the real runtime."""

import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from orch_builder import build_session
from orch_builder.build_session import BuildEnvironment
from orch_builder.containers.runner import RunSettings
from orch_builder.errors import BuildError, DockerfileError, StepFailed
from orch_images.layers.merged import MergedTree
from orch_images.model import ImageInfo
from orch_images.store import ImageStore
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.session import BuildSession
from orch_model.builds.spec import Build
from support.building import DirectoryBuilder, build_over

pytestmark = pytest.mark.slow

Context = Callable[..., Path]


def text(store: ImageStore, info: ImageInfo, path: str) -> str:
    node = MergedTree(store.lower_dirs(info)).lookup(path)
    assert node is not None, f"{path} is not in the image"
    return Path(node.source).read_text()


def paths(store: ImageStore, info: ImageInfo) -> set[str]:
    tree = MergedTree(store.lower_dirs(info))
    return {node.path for node in tree.walk(tree.root()) if not node.path.startswith("/bin/")}


def cached(events: list[BuildEvent]) -> list[int]:
    return [event.step for event in events if event.kind is BuildEventKind.CACHED]


def test_cache_mount_persists_outside_layers(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """A cache keeps its content between builds, has the requested owner and mode, and is not part of the image."""
    run = (
        "RUN --mount=type=cache,target=/cache,uid=7,mode=0711 stat -c '%u %a' /cache > /stat; "
        "echo $ROUND >> /cache/rounds; cat /cache/rounds > /seen\n"
    )
    builder.build_directory(context(f"ARG ROUND\n{run}"), build_args={"ROUND": "1"})
    info = builder.build_directory(context(f"ARG ROUND\n{run}"), build_args={"ROUND": "2"})
    assert (text(store, info, "/seen"), text(store, info, "/stat")) == ("1\n2\n", "7 711\n")
    assert "/cache" not in paths(store, info)


def test_bind_mounts(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """A bind mount exposes the context, a stage or a file. Writes to it are discarded or rejected."""
    directory = context(
        """RUN mkdir /d && echo 1 > /d/gone && echo 2 > /d/kept
RUN rm /d/gone && echo 3 > /d/new
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox","--install","-s","/bin"]
RUN --mount=target=/src --mount=type=bind,from=0,source=/d,target=/d,rw --mount=from=0,source=/d/new,target=/one/file \
  ls /d > /listed; cat /src/hello /one/file > /read; echo x > /d/more; ! echo x > /src/more
""",
        hello="hello\n",
    )
    info = builder.build_directory(directory)
    assert text(store, info, "/listed") == "kept\nnew\n"
    assert text(store, info, "/read") == "hello\n3\n"
    assert paths(store, info) == {"/bin", "/listed", "/read"}
    assert not (directory / "more").exists()
    events: list[BuildEvent] = []
    builder.build_directory(directory, progress=events.append)
    assert len(cached(events)) == 7
    (directory / "hello").write_text("other\n")
    assert text(store, builder.build_directory(directory), "/read") == "other\n3\n"


def test_tmpfs_is_empty_and_limited(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """A tmpfs mount hides the image's content, has the requested size, and leaves nothing behind."""
    info = builder.build_directory(
        context(
            "RUN mkdir /t && echo kept > /t/f\n"
            'RUN --mount=type=tmpfs,target=/t,size=1m test -z "$(ls /t)" && '
            "! dd if=/dev/zero of=/t/big bs=1M count=2 2>/dev/null && df -k /t | tail -1 | awk '{print $2}' > /size\n"
        )
    )
    assert text(store, info, "/size") == "1024\n"
    assert text(store, info, "/t/f") == "kept\n"


def test_secrets_are_visible_only_to_their_step(
    builder: DirectoryBuilder, store: ImageStore, context: Context, tmp_path: Path
) -> None:
    """A step sees a secret as a file or variable. No layer, config, cache or host file retains it."""
    dockerfile = (
        "RUN --mount=type=secret,id=token,uid=5,mode=0440 stat -c '%u %a' /run/secrets/token > /stat; "
        "md5sum < /run/secrets/token > /sum\n"
        "RUN --mount=type=secret,id=token,env=TOKEN echo ${#TOKEN} > /length\n"
        "RUN --mount=type=secret,id=other test ! -e /run/secrets/other\n"
    )
    secrets = tmp_path / "secrets"
    secrets.mkdir()
    builder._secrets_dir = secrets
    events: list[BuildEvent] = []
    info = builder.build_directory(context(dockerfile), secrets={"token": b"geheim-4711"}.get, progress=events.append)
    assert text(store, info, "/stat") == "5 440\n"
    assert text(store, info, "/length") == "11\n"
    assert "/run" not in paths(store, info)
    assert list(secrets.iterdir()) == []
    found = subprocess.run(["grep", "-r", "geheim-4711", str(store.root)], capture_output=True, check=False)
    assert found.returncode == 1
    assert any("secret other was not given" in event.text for event in events if event.kind is BuildEventKind.WARNING)
    with pytest.raises(DockerfileError, match=r"Dockerfile:4: RUN needs the secret must"):
        builder.build_directory(context("RUN --mount=type=secret,id=must,required true\n"))


def test_network_none_has_only_loopback(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """RUN --network=none sees only loopback. The build's option sets the default for all steps."""
    show = "ls /sys/class/net > /links"
    info = builder.build_directory(context(f"RUN --network=none {show}\n"))
    assert text(store, info, "/links") == "lo\n"
    assert (
        text(
            store,
            builder.build_directory(context(f"RUN {show} \n"), run=RunSettings(network="none")),
            "/links",
        )
        == "lo\n"
    )
    local = sorted(os.listdir("/sys/class/net"))  # noqa: PTH208 - names
    assert (
        sorted(text(store, builder.build_directory(context(f"RUN --network=host {show}\n")), "/links").split()) == local
    )


def test_heredoc_with_shebang(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """A heredoc that starts with #! is run by that interpreter."""
    info = builder.build_directory(context('RUN <<EOF\n#!/bin/awk -f\nBEGIN { print 6 * 7 > "/answer" }\nEOF\n'))
    assert text(store, info, "/answer") == "42\n"
    assert "/dev" not in paths(store, info)


def test_failing_stage_cancels_the_others(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """When a stage fails, parallel stages are cancelled and the original error is reported."""
    directory = context(
        """FROM 0 AS base
FROM scratch AS slow
COPY busybox /bin/busybox
RUN ["/bin/busybox", "sh", "-c", "/bin/busybox echo slow; /bin/busybox sleep 1000"]
FROM scratch AS bad
COPY busybox /bin/busybox
RUN ["/bin/busybox", "sh", "-c", "/bin/busybox sleep 0.5; exit 9"]
FROM scratch
COPY --from=slow /bin /a
COPY --from=bad /bin /b
""".removeprefix("FROM 0 AS base\n")
    )
    with pytest.raises(StepFailed) as caught:
        builder.build_directory(directory, tag="t")
    assert caught.value.exit_code == 9
    assert store.list() == ()
    assert list((store.root / "staging").iterdir()) == []


@pytest.mark.parametrize("later_step", ["", "COPY --from=0 /bin/busybox /copy\n"])
def test_stages_run_in_parallel(
    builder: DirectoryBuilder, store: ImageStore, context: Context, later_step: str
) -> None:
    """Two stages can each wait for a file that the other writes to a cache, even if one uses the other afterwards."""
    wait = (
        "RUN --mount=type=cache,id=meet,target=/m echo x > /m/{0}; "
        "for i in $(seq 200); do test -e /m/{1} && exit 0; sleep 0.1; done; exit 1\n"
    )
    install = 'COPY busybox /bin/busybox\nRUN ["/bin/busybox","--install","-s","/bin"]\n'
    item, two = wait.replace("{0}", "1").replace("{1}", "2"), wait.replace("{0}", "2").replace("{1}", "1")
    last = "FROM scratch\nCOPY --from=0 /bin/busybox /a\nCOPY --from=b /bin/busybox /b\n"
    info = builder.build_directory(context(f"{item}FROM scratch AS b\n{install}{two}{later_step}{last}"))
    assert paths(store, info) == {"/a", "/b"}


def test_steps_use_hosts_ulimits_and_shm_size(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """The build's extra hosts, resource limits and /dev/shm size apply to its steps."""
    run = RunSettings(hosts={"db": "10.9.8.7"}, shm_bytes=1 << 20, ulimits={"nofile": (99, 100)})
    show = (
        "RUN grep 10.9.8.7 /etc/hosts > /out; ulimit -n >> /out; df -k /dev/shm | tail -1 | awk '{print $2}' >> /out\n"
    )
    info = builder.build_directory(context(show), run=run)
    assert text(store, info, "/out") == "10.9.8.7\tdb\n99\n1024\n"


def test_insecure_steps_need_permission(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """--security=insecure makes a step privileged only if both the client and the node allow it."""
    show = "RUN --security=insecure grep CapEff /proc/self/status > /out; mount -t tmpfs x /tmp && umount /tmp\n"
    with pytest.raises(BuildError, match=r"Dockerfile:4: .*--allow security\.insecure"):
        builder.build_directory(context(f"RUN mkdir /tmp\n{show}".replace("RUN mkdir /tmp\n", "")))
    info = builder.build_directory(context(f"RUN mkdir /tmp\n{show}"), run=RunSettings(may_be_insecure=True))
    own = Path("/proc/self/status").read_text().partition("CapPrm:")[2].split()[0]
    assert text(store, info, "/out").split()[1] == own


@pytest.mark.needs("ssh-agent")
def test_ssh_agent_is_forwarded(
    tmp_path: Path, store: ImageStore, runtime_socket: str, context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RUN --mount=type=ssh connects to the client's agent and leaves no trace in the image."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    agent = tmp_path / "agent"
    directory = context("COPY programs /\nRUN --mount=type=ssh,required ssh-add -l > /answer; test $? = 1\n")
    program = shutil.which("ssh-add")
    assert program is not None
    needed = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
    for path in (program, *re.findall(r"(/\S+) \(0x", needed)):
        target = directory / "programs" / path[1:]
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)
    with subprocess.Popen(["ssh-agent", "-D", "-a", agent], stdout=subprocess.DEVNULL) as process:
        try:
            deadline = time.monotonic() + 20
            while not agent.exists() and time.monotonic() < deadline:
                time.sleep(0.01)
            ours, theirs = socket.socketpair()
            location = BuildEnvironment(store.root, Path(runtime_socket))
            serving = threading.Thread(
                target=build_session.serve, args=(BuildSession(theirs), location, directory.parent, lambda: None)
            )
            serving.start()
            with ours:
                build_over(ours, Build(str(directory), image="t", agents={"default": str(agent)}), None)
            serving.join(20)
            theirs.close()
        finally:
            process.terminate()
    info = store.resolve("t")
    assert text(store, info, "/answer") == "The agent has no identities.\n"
    assert "/run" not in paths(store, info)


def test_invalid_mounts_report_their_line(builder: DirectoryBuilder, context: Context) -> None:
    """An invalid mount is rejected up front with the file, the line and advice."""
    for options, message in {
        "type=nfs,target=/a": "is not a valid mount type",
        "type=cache": "needs target=",
        "type=tmpfs,target=/a,sharing=x": "has no option sharing",
        "type=cache,target=/a,sharing=x": "choose one of shared, private, locked",
        "type=bind,target=/a,source=missing": "'missing' does not exist",
        "type=bind,target=/": "would hide the whole image",
        "type=secret,target=/a,mode=9": "not an octal mode",
        "type=ssh,required": "pass it with --ssh default",
    }.items():
        with pytest.raises(BuildError, match=r"Dockerfile:4") as caught:
            builder.build_directory(context(f"RUN --mount={options} true\n"))
        assert message in str(caught.value)


def test_steps_have_no_raw_sockets_on_the_hosts_network(
    builder: DirectoryBuilder, store: ImageStore, context: Context
) -> None:
    """Steps have Docker's capabilities and can use setuid programs, but cannot capture the node's traffic."""
    show = "grep -E 'CapBnd|NoNewPrivs' /proc/self/status"
    info = builder.build_directory(context(f"RUN {show} > /host\nRUN --network=none {show} > /none\n"))
    assert text(store, info, "/none").split()[1::2] == ["00000000a80425fb", "0"]
    assert text(store, info, "/host").split()[1::2] == ["00000000a80405fb", "0"]


def test_builder_opens_no_device_that_a_step_made(builder: DirectoryBuilder, context: Context) -> None:
    """A device node in place of /etc/passwd counts as a missing file. Opening this one would fail with ENXIO."""
    steps = "RUN mkdir -p /etc; rm -f /etc/passwd; busybox mknod /etc/passwd c 60 0\nCOPY --chown=app Dockerfile /\n"
    with pytest.raises(BuildError, match="has no 'app'"):
        builder.build_directory(context(steps))


def test_steps_get_a_copy_of_the_hosts_file(builder: DirectoryBuilder, store: ImageStore, context: Context) -> None:
    """A step cannot lock the node's own file, which the agent reads for every task."""
    info = builder.build_directory(context("RUN stat -c '%d %i' /etc/hosts > /out; cat /etc/hosts > /copy\n"))
    own = Path("/etc/hosts")
    assert text(store, info, "/out") != f"{own.stat().st_dev} {own.stat().st_ino}\n"
    assert text(store, info, "/copy") == own.read_text()
