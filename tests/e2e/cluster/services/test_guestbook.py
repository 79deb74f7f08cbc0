"""The guestbook: a web application and Redis, with the data in a volume."""

import urllib.parse
import urllib.request

import pytest

from support.cluster.playground_driver import Playground, task_processes, wait_for
from support.compose.stack_files import STACKS

EXAMPLE = STACKS["guestbook"]
PORT = 8000


@pytest.fixture
def guestbook(clean: Playground) -> Playground:
    """A playground on which the guestbook is deployed, with no preparation and no registry."""
    clean.orch("deploy", str(EXAMPLE / "stack.yml"), limit_s=150)
    return clean


def sign(playground: Playground, entry: str) -> None:
    """Submits an entry through the web form."""
    data = urllib.parse.urlencode({"entry": entry}).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def post() -> bool:
        try:
            with opener.open(f"http://{playground.node.address}:{PORT}/", data=data, timeout=5) as response:
                return bool(response.status < 400)
        except OSError:
            return False

    wait_for(post, f"a response to the entry {entry}")


def assert_shown(playground: Playground, *entries: str) -> None:
    """Asserts that the page shows every entry, whichever replica responds."""
    wait_for(lambda: all(entry in playground.get(PORT) for entry in entries), f"{entries} on the page", 30)


@pytest.mark.timeout(300)
@pytest.mark.long
def test_entries_survive_scaling_kills_and_deploys(guestbook: Playground) -> None:
    """Entries survive scaling, a Redis crash and a second deploy."""
    sign(guestbook, "before the scale")
    guestbook.orch("service", "scale", "guestbook_web=4")
    assert_shown(guestbook, "before the scale")

    sign(guestbook, "before the kill")
    (redis,) = guestbook.wait_running("guestbook_redis", 1)
    # Redis syncs once per second, so a kill may lose the latest writes.
    wait_for(lambda: "before the kill" in append_only_files(guestbook), "the entry on the disk")
    process = task_processes([redis])[redis.id]
    assert process is not None
    process.kill()
    (second,) = wait_for(
        lambda: [task for task in guestbook.running("guestbook_redis") if task.id != redis.id], "another Redis", 30
    )
    assert second.slot == redis.slot
    assert_shown(guestbook, "before the scale", "before the kill")

    guestbook.orch("deploy", str(EXAMPLE / "stack.yml"), limit_s=100)
    assert len(guestbook.wait_running("guestbook_web", 2)) == 2
    assert_shown(guestbook, "before the scale", "before the kill")


def append_only_files(playground: Playground) -> str:
    """Returns the contents of Redis's append-only files."""
    volume = playground.node.state_dir / "volumes"
    return "".join(path.read_text(errors="replace") for path in volume.rglob("*.aof"))
