"""Every outage is named with its cause and announced once, and a healthy cluster wakes nobody."""

import json
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.outages import OUTAGES, PAGE, Shop, problems, visitors
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.route_lab import Lab, route_lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.web_clients import posting
from support.receivers import Http, Receiver, receiving

pytestmark = [pytest.mark.long, pytest.mark.timeout(2700)]
NAMED_WITHIN_S = 90
#: Long enough for any further problem to be announced.
SILENCE_S = defaults.NOTIFY_ANNOUNCE_MS / 1000 + 5
HEALTHY_S = 1800
#: For the nodes' disks, which would otherwise take millions of files to fill.
FEW_INODES = (
    "[fs_types]\next4 = {\nfeatures = has_journal,extent,flex_bg,metadata_csum,ext_attr\ninode_ratio = 1048576\n}\n"
)


@pytest.fixture
def own_lab(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    """A new manager and worker, because a problem that keeps coming back is announced differently."""
    (tmp_path / "mke2fs.conf").write_text(FEW_INODES)
    monkeypatch.setenv("MKE2FS_CONFIG", str(tmp_path / "mke2fs.conf"))
    playground = Playground(f"outage-{os.getpid()}", unique_subnet(5), tmp_path, workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        with route_lab(playground) as lab:
            yield lab


@pytest.fixture
def hook(own_lab: Lab) -> Iterator[Receiver]:
    """The cluster's only receiver for notifications."""
    with receiving(Http, str(own_lab.playground.layout.gateway)) as receiver:
        own_lab.playground.orch("notify", "create", f"http://{receiver.address}/")
        yield receiver
        print(*(request.body for request in receiver.requests), problems(own_lab.playground), sep="\n")


def busy_stack(version: int) -> str:
    """Returns an autoscaled site, and one with a single replica that is frozen for its backups."""
    autoscale = {"min": 1, "max": 3, "requests": 4, "scale_down_delay": "30s"}
    web = service("web.example.com", version=version, order="start-first", autoscale=autoscale)
    wiki = service("wiki.example.com", version=version) | {"volumes": ["data:/data"]}
    volumes = {"data": {"x-orch": {"backup": "*/5 * * * *"}}}
    return json.dumps({"services": {"web": web, "wiki": wiki}, "volumes": volumes})


# It comes first, so that the outages run in other processes meanwhile.
def test_a_busy_half_hour_raises_no_alarm(own_lab: Lab, hook: Receiver) -> None:
    """Releases, autoscaling and backups under load give neither a problem nor a message."""
    cluster = own_lab.playground
    (cluster.folder / "target").mkdir()
    cluster.orch("backup", "target", "set", str(cluster.folder / "target"), limit_s=200)
    version = 0
    cluster.deploy("busy", busy_stack(version), limit_s=200)
    web, wiki = own_lab.sites("web.example.com"), own_lab.sites("wiki.example.com")
    replicas: set[int] = set()
    end_s = time.monotonic() + HEALTHY_S
    while time.monotonic() < end_s:
        version += 1
        is_peak = version % 2 == 1
        with posting(wiki + (web * 5 if is_peak else web), pause_s=1):
            cluster.deploy("busy", busy_stack(version), "--detach")
            for _ in range(12):
                time.sleep(10)
                assert not problems(cluster)
                replicas.add(cluster.services()["busy_web"].spec.mode.replicated.replicas)
    backups = cluster.orch("backup", "ls", "busy_data", limit_s=200).stdout
    print(f"{version} releases, with {sorted(replicas)} replicas\n{backups}")
    assert replicas >= {1, 3}
    assert len(backups.splitlines()) > 1
    assert not hook.requests


@pytest.mark.parametrize("name", OUTAGES)
def test_an_outage_is_named_and_announced_once(own_lab: Lab, hook: Receiver, name: str) -> None:
    """Status gives its cause in time. There is one message about it, and one about the recovery."""
    outage = OUTAGES[name]
    shop = Shop(own_lab)
    site = shop.deploy()
    assert site.post(PAGE, b"").status == 200
    assert not problems(shop.cluster)
    with visitors(site):
        with outage.cause(shop):
            began_s = time.monotonic()
            found = ""
            while not re.search(outage.named_as, found):
                time.sleep(5)
                found = problems(shop.cluster)
                assert time.monotonic() - began_s < NAMED_WITHIN_S, found
            print(f"{name}: named after {time.monotonic() - began_s:.0f} s\n{found}")
            wait_for(lambda: hook.requests, "the first message", 90)
            print(f"{name}: announced after {time.monotonic() - began_s:.0f} s")
            time.sleep(SILENCE_S)
            assert len(hook.requests) == 1
        wait_for(lambda: hook.requests[1:], "the second message", 300)
        time.sleep(SILENCE_S)
        assert [request.body["type"] == "success" for request in hook.requests] == [False, True]
        assert not problems(shop.cluster)
        assert site.post(PAGE, b"").status == 200


@pytest.mark.guarantee("the status is true")
@pytest.mark.slow
def test_failing_requests_and_a_full_disk_are_named(own_lab: Lab) -> None:
    """Every task runs and is healthy, so only the figures show these two."""
    errors, disk = OUTAGES["errors"], OUTAGES["disk"]
    shop = Shop(own_lab)

    def names_both() -> bool:
        time.sleep(2)  # each look starts a process
        found = problems(shop.cluster)
        return all(re.search(each.named_as, found) for each in (errors, disk))

    with visitors(shop.deploy()), errors.cause(shop), disk.cause(shop):
        wait_for(names_both, "both problems", 150)
