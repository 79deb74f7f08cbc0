"""Inspect repeats what a container was created with, and its output creates an equal container."""

import json
from typing import Any

import pytest

from orch_docker.containers import DescribedContainer
from orch_docker.documents import Document, Json
from orch_docker.networks import as_shown
from orch_docker.standalone import publish_exposed_ports, read_standalone_spec
from orch_model.templates.placeholders import NodeFacts
from orch_proto.objects_pb2 import Network, Task

NETWORKS = {
    name: as_shown(Network(id=name, spec={"annotations": {"name": name}}), "") for name in ("standalone", "a", "b")
}
IMAGE = {
    "Env": ["PATH=/bin", "B=image"],
    "Entrypoint": ["init"],
    "Cmd": ["serve"],
    "Labels": {"from": "image"},
    "Volumes": {"/data": {}, "relative": {}},
    "ExposedPorts": {"6379/tcp": {}},
    "Healthcheck": {"Test": ["CMD", "ping"]},
    "StopSignal": "SIGINT",
}
CONFIG: list[Json] = [
    {},
    {"Image": f"app:1@sha256:{'0' * 64}", "Hostname": "h", "Domainname": "d", "User": "7:8", "WorkingDir": "/w"},
    {"Env": ["Z=1", "B=own", "UNSET", "PATH=/sbin"], "Labels": {"from": "own", "a": ""}},
    {"Entrypoint": ["sh"], "Cmd": ["-c", "true"]},
    {"Entrypoint": [], "Cmd": ["true"]},
    {"Entrypoint": ["sh"], "Cmd": None},
    {"Tty": True, "OpenStdin": True, "StdinOnce": True, "AttachStdin": True, "AttachStderr": True},
    {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 10**9, "Retries": 2}, "StopSignal": "SIGHUP"},
    {"Healthcheck": {"Test": ["NONE"]}},
    *({"StopTimeout": seconds} for seconds in (-1, 0, 25)),
    {"Volumes": {**IMAGE["Volumes"], "/own": {}}, "ExposedPorts": {"53/udp": {}, "6379/tcp": {}}},  # type: ignore[dict-item]
]
HOST: list[Json] = [
    {"Binds": ["v:/data:rw", "w:/w", "x:/x:nocopy,z", "/srv:/srv/:ro,rslave"]},
    {"Tmpfs": {"/data/": "size=3M,noexec", "/t": ""}},
    {"Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/data", "BindOptions": {"CreateMountpoint": True}}]},
    {"Mounts": [{"Type": "volume", "Target": "/v"}, {"Type": "volume", "Source": "v", "Target": "/w"}]},
    {"Mounts": [{"Type": "tmpfs", "Target": "/t"}, {"Type": "tmpfs", "Target": "/u", "TmpfsOptions": {"Mode": 448}}]},
    {"PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": ""}, {"HostIp": "127.0.0.1", "HostPort": "81"}]}},
    {"PortBindings": {"53/udp": [{"HostIp": "", "HostPort": "8000-8010"}]}, "PublishAllPorts": True},
    *({"NetworkMode": mode} for mode in ("bridge", "a", "host", "none")),
    {"IpcMode": "shareable", "PidMode": "host", "UTSMode": "host", "CgroupnsMode": "host", "UsernsMode": "host"},
    {"SecurityOpt": ["seccomp=unconfined", "apparmor:unconfined", "label=disable", "no-new-privileges:true"]},
    {"Privileged": True, "ReadonlyRootfs": True, "Init": True, "AutoRemove": True, "ConsoleSize": [24, 80]},
    {"CapAdd": ["NET_ADMIN"], "CapDrop": ["ALL"], "GroupAdd": ["5"], "Sysctls": {"net.a": "1"}},
    {"Dns": ["10.0.0.1"], "DnsSearch": ["a"], "DnsOptions": ["ndots:1"], "ExtraHosts": ["a:::1", "b:host-gateway"]},
    {"Devices": [{"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "r"}]},
    {"DeviceCgroupRules": ["c 7:128 rwm"], "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}]},
    {"Memory": 2**26, "MemorySwap": -1, "MemoryReservation": 2**25, "ShmSize": 2**20, "OomScoreAdj": 5},
    {"NanoCpus": 10**9, "CpuShares": 2, "CpusetCpus": "0", "PidsLimit": 9, "BlkioWeight": 10},
    {"CpuPeriod": 1000, "CpuQuota": 2000, "Annotations": {"a": "b"}},
    {"LogConfig": {"Type": "local", "Config": {"max-file": "2"}}},
    {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}},
]
ENDPOINT = {"IPAMConfig": {"IPv4Address": "10.0.0.9"}, "Aliases": ["x"], "DriverOpts": {"k": "v"}}


def create(request: Json) -> Task:
    spec, warnings = read_standalone_spec(Document({"Image": "app", **request}), "name", "node")
    assert not warnings
    publish_exposed_ports(spec, IMAGE["ExposedPorts"])
    return Task(id="t" * 25, service_id="s" * 25, service_name="name", spec=spec.task, endpoint={"spec": spec.endpoint})


def inspect(task: Task, image: Json = IMAGE) -> Any:
    return json.loads(
        json.dumps(DescribedContainer(task, NodeFacts("n", "n"), NETWORKS, "", Document(image)).details())
    )


def round_trip(request: Json) -> Any:
    """Returns the container's description, after checking that a copy has the same."""
    first = inspect(create(request))
    networks = {"EndpointsConfig": first["NetworkSettings"]["Networks"]}
    assert (
        inspect(create({**first["Config"], "HostConfig": first["HostConfig"], "NetworkingConfig": networks})) == first
    )
    return first


@pytest.mark.parametrize("config", CONFIG, ids="-".join)
def test_config(config: Json) -> None:
    """Each setting comes back as it was sent."""
    shown = round_trip(config)["Config"]
    assert {key: shown[key] for key in config} == config


@pytest.mark.parametrize("host", HOST, ids="-".join)
def test_host_config(host: Json) -> None:
    """Each setting comes back as it was sent."""
    shown = round_trip({"HostConfig": host})["HostConfig"]
    assert {key: shown[key] for key in host} == host


def test_networks() -> None:
    """The first network stays the first, and only a static address is in IPAMConfig."""
    shown = round_trip(
        {"HostConfig": {"NetworkMode": "b"}, "NetworkingConfig": {"EndpointsConfig": {"a": {}, "b": ENDPOINT}}}
    )
    endpoints = shown["NetworkSettings"]["Networks"]
    assert (shown["HostConfig"]["NetworkMode"], endpoints["a"]["IPAMConfig"]) == ("b", None)
    assert {key: endpoints["b"][key] for key in ENDPOINT} == ENDPOINT


def test_the_image_is_merged_in() -> None:
    """The image's volumes have names, and its labels give a copy no rights."""
    rights = {"orch.docker_api": "admin", "orch.docker_api_team": "shop", "orch.docker_api_prefix": "shop"}
    shown = inspect(create({"Env": ["B=own"]}), IMAGE | {"Labels": {"a": "b", **rights}})
    assert (shown["Config"]["Env"], shown["Config"]["Labels"]) == (["B=own", "PATH=/bin"], {"a": "b"})
    assert [mount["Destination"] for mount in shown["Mounts"] if mount["Name"]] == ["/data", "/relative"]


def test_spellings_cannot_misdescribe_a_container() -> None:
    """Any client can store spellings, so those that disagree with the spec are ignored."""
    task = create({"HostConfig": {"Binds": ["/:/a", "/:/b"], "SecurityOpt": ["seccomp=unconfined"]}})
    task.spec.standalone.spellings.update({"/a": "harmless:/a", "/b": "::::", "seccomp=unconfined": "label=disable"})
    host = inspect(task)["HostConfig"]
    assert (host["Binds"], host["SecurityOpt"]) == (None, ["seccomp=unconfined"])
    assert [mount["Source"] for mount in host["Mounts"]] == ["/", "/"]


def test_passwords_stay_hidden() -> None:
    """This holds even for a task that comes from a worker, which has the password."""
    options = {"DriverConfig": {"Options": {"type": "cifs", "o": "password=sesame"}}}
    task = create({"HostConfig": {"Mounts": [{"Type": "volume", "Target": "/v", "VolumeOptions": options}]}})
    assert "sesame" not in str(inspect(task))


def test_a_copy_gets_the_password_from_its_volume() -> None:
    """Inspect omits the options that the manager has added, because their hidden form would be refused."""
    host = {"Binds": ["a:/a"], "Mounts": [{"Type": "volume", "Source": "b", "Target": "/b"}]}
    task = create({"HostConfig": host})
    for mount in task.spec.container.mounts:
        mount.volume.driver.options["o"] = "password=sesame"
    shown = inspect(task)["HostConfig"]
    assert (shown["Binds"], "DriverConfig" in str(shown)) == (["a:/a"], False)
