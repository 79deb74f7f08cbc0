"""Service specs survive the trip through Docker's form."""

import copy
import json
from pathlib import Path
from typing import Any

import pytest

from orch_compose.loader import LoadOptions, load_stack
from orch_compose.sources import SourceFile
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_spec_document
from orch_manager.admission.equivalence import with_current_spelling
from orch_manager.state.volumes.options import hide_passwords, restore_passwords
from orch_model.generic_resources import claim, demands, parse_offers
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument
from support.compose.stack_files import STACK_FILES, VARIABLES

RICH = """
services:
  a:
    image: web:1
    entrypoint: []
    environment: {A: "1"}
    depends_on: [b]
    shm_size: 8m
    cap_add: [SYS_TIME, CHOWN]
    ulimits: {nproc: 9, nofile: 99}
    post_start: [{command: "true"}]
    ports: ["127.0.0.1:81:80", "127.0.0.2:82:80"]
    tmpfs: ["/tmp:noexec"]
    volumes: ["data:/data"]
    networks: {default: {ipv4_address: 10.9.0.5}}
    deploy:
      resources: {limits: {memory: 64m, pids: -1}}
      update_config: {monitor: 0s}
  b: {image: web:1, network_mode: host, deploy: {mode: global}}
  c: {image: web:1, deploy: {mode: replicated-job, replicas: 3}}
networks:
  default: {ipam: {config: [{subnet: 10.9.0.0/24}]}}
volumes:
  data: {driver_opts: {type: cifs, device: //files/data, o: "username=me,password=hunter2"}}
"""


def services(source: Path | None = None) -> list[ServiceSpec]:
    file = SourceFile("stack.yml", source.read_text() if source else RICH)
    return list(
        load_stack([file], LoadOptions(str(source.parent) if source else "/nonexistent", VARIABLES, "s")).spec.services
    )


def send(document: Any, stored: ServiceSpec | None, *networks: Network) -> ServiceSpec:
    return read_service_spec(Document(json.loads(json.dumps(document))), stored, networks)[0]


@pytest.mark.parametrize("source", [None, *STACK_FILES], ids=lambda path: path.parent.name if path else "rich")
def test_round_trip_changes_nothing(source: Path | None) -> None:
    """Every example comes back identical, with or without defaults, however its image is pinned."""
    for spec in services(source):
        for pin in ("", "sha256:aa", "registry.example/web@sha256:bb"):
            spec.task.container.image_digest = pin
            for insert in (False, True):
                sent = send(service_spec_document(spec, insert_defaults=insert), spec)
                assert sent.SerializeToString(deterministic=True) == spec.SerializeToString(deterministic=True)


def test_an_untagged_image_is_shown_as_latest() -> None:
    """Docker's clients shorten a digest only after a tag. Sending the image back is not a change."""
    spec = services()[0]
    spec.task.container.image, spec.task.container.image_digest = "host:5000/web", "host:5000/web@sha256:aa"
    document = service_spec_document(spec)
    assert document["TaskTemplate"]["ContainerSpec"]["Image"] == "host:5000/web:latest@sha256:aa"
    assert send(document, spec) == spec


def test_capabilities_keep_their_spelling() -> None:
    """A client reads back what it sent, but another spelling of the same capabilities is not a change."""
    stored, names = services()[0], ["CAP_SYS_TIME", "chown"]
    document = service_spec_document(stored)
    document["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] = names
    assert service_spec_document(send(document, None))["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] == names
    assert with_current_spelling(send(document, stored), stored) == stored


def test_edits_keep_what_docker_cannot_express() -> None:
    """Only the edited fields change, also within list items, and reordering or naming a network is no edit."""
    spec = services()[0]
    network = Network(id="id1")
    network.spec.annotations.name, spec.task.networks[0].target = "s_default", "id1"
    document, expected = service_spec_document(spec), copy.deepcopy(spec)
    task = document["TaskTemplate"]
    task["ContainerSpec"]["Ulimits"].reverse()
    task["Networks"] = [{"Target": "s_default"}]
    expected.task.networks[0].ClearField("aliases")
    del task["ContainerSpec"]["Env"], task["Resources"]
    expected.task.container.ClearField("env")
    expected.task.resources.limits.memory_bytes = 0
    document["EndpointSpec"]["Ports"][1]["PublishedPort"] = expected.endpoint.ports[1].published_port = 90
    document["Mode"]["Replicated"]["Replicas"] = expected.mode.replicated.replicas = 0
    assert send(document, spec, network) == expected


@pytest.mark.parametrize(
    ("pin", "image", "force", "expected"),
    [
        ("sha256:aa", "web:1", 0, "sha256:aa"),
        ("sha256:aa", "web:1", 1, ""),
        ("sha256:aa", "web:2", 0, ""),
        ("web@sha256:aa", "web:1", 0, ""),
        ("web@sha256:aa", "web:1@sha256:aa", 1, "web@sha256:aa"),
        ("web@sha256:aa", "web:1@sha256:bb", 0, "web@sha256:bb"),
    ],
)
def test_pins(pin: str, image: str, force: int, expected: str) -> None:
    """A client's digest is used, and an empty pin leaves the lookup to the manager."""
    spec = services()[0]
    spec.task.container.image_digest = pin
    sent = send({"TaskTemplate": {"ContainerSpec": {"Image": image}, "ForceUpdate": force}}, spec)
    assert sent.task.container.image_digest == expected


def test_hidden_password_is_restored_only_for_the_same_server() -> None:
    """Sending a spec back keeps a volume's password, but cannot redirect it."""
    stored, sent = services()[0], services()[0]
    hide_passwords(sent)
    assert sent != stored
    restore_passwords(sent.task.container, stored.task.container)
    assert sent == stored
    hide_passwords(sent)
    next(mount for mount in sent.task.container.mounts if mount.source).volume.driver.options["device"] = "//other/x"
    with pytest.raises(InvalidArgument, match="give the password again"):
        restore_passwords(sent.task.container, stored.task.container)


@pytest.mark.parametrize(
    ("task", "field"),
    [
        ({"Runtime": "plugin"}, "Runtime"),
        ({"ContainerSpec": {"Mounts": [{"Type": "npipe"}]}}, "Type"),
        ({"ContainerSpec": {"Privileges": {"CredentialSpec": {"File": "x"}}}}, "CredentialSpec"),
        ({"ContainerSpec": {"Healthcheck": {"Retries": 2**32}}}, "Retries"),
        ({"Networks": [{"Target": "host"}, {"Target": "other"}]}, "Networks"),
    ],
)
def test_unsupported_fields_are_refused(task: Any, field: str) -> None:
    """The error names the field."""
    with pytest.raises(InvalidDocumentError, match=field):
        send({"TaskTemplate": task}, None)


def test_named_resource_is_reserved_by_name() -> None:
    """A task gets the item that it names in addition to its count, or waits for it."""
    reserved = [
        {"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}},
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "c"}},
    ]
    spec = send({"TaskTemplate": {"Resources": {"Reservations": {"GenericResources": reserved}}}}, None)
    ((kind, count, names),) = demands(spec.task.resources.reservations.generic)
    offers = parse_offers(["gpu=a", "gpu=b", "gpu=c"])
    assert claim(kind, count, offers, [], names) == [offers[2], offers[0]]
    assert claim(kind, count, offers, offers[2:], names) is None
