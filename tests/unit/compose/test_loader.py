"""Loading complete stack files."""

import pytest

from orch_proto.types_pb2 import (
    DEPENDENCY_CONDITION_HEALTHY,
    MOUNT_TYPE_BIND,
    MOUNT_TYPE_TMPFS,
    MOUNT_TYPE_VOLUME,
    RESTART_CONDITION_ANY,
    RESTART_CONDITION_NONE,
    RESTART_CONDITION_ON_FAILURE,
)
from support.compose.loading import container, load, problems, service, service_problems


def test_names_and_labels_match_docker_stack() -> None:
    """Objects get Docker's names and labels, and a service joins the default network with its key as an alias."""
    spec = load("services: {web: {image: 'web:1'}}").spec
    web = spec.services[0]
    assert web.annotations.name == "shop_web"
    assert dict(web.annotations.labels) == {"com.docker.stack.namespace": "shop", "com.docker.stack.image": "web:1"}
    assert web.task.container.labels["com.docker.stack.namespace"] == "shop"
    assert [(item.target, list(item.aliases)) for item in web.task.networks] == [("shop_default", ["web"])]
    assert [item.annotations.name for item in spec.networks] == ["shop_default"]


def test_the_same_file_gives_the_same_stack() -> None:
    """The order of keys does not affect the result."""
    first = load("services: {a: {image: x, environment: {B: 1, A: 2}}, b: {image: y}}").spec
    second = load("services: {b: {image: y}, a: {environment: [A=2, B=1], image: x}}").spec
    assert first == second


def test_only_used_networks_and_volumes_are_created() -> None:
    """Unused networks and volumes are omitted, and external ones are listed separately."""
    text = """
services: {web: {image: x, networks: {front: {aliases: [w]}, ext: }, volumes: ['data:/d', 'old:/o']}}
networks:
  front: {driver_opts: {mtu: 1400}, ipam: {config: [{subnet: 10.9.0.0/24}]}}
  unused:
  ext: {external: true, name: real}
volumes: {data: , other: , old: {external: true}}
"""
    spec = load(text).spec
    assert [(item.annotations.name, item.mtu) for item in spec.networks] == [("shop_front", 1400)]
    assert list(spec.external_networks) == ["real"]
    assert [item.annotations.name for item in spec.volumes] == ["shop_data"]
    assert [mount.source for mount in spec.services[0].task.container.mounts] == ["shop_data", "old"]


def test_network_address_families() -> None:
    """IPv4 is on by default, a flag or subnet enables IPv6, and conflicting settings are errors."""
    text = """
services:
  web: {image: x, networks: {two: {ipv6_address: 'FD00:9::5'}, six: , implied: , default: }}
networks:
  two: {enable_ipv6: true, ipam: {config: [{subnet: 'fd00:9::/64', gateway: 'fd00:9::ff'}, {subnet: 10.9.0.0/24}]}}
  six: {enable_ipv4: false, enable_ipv6: true}
  implied: {ipam: {config: [{subnet: 'fd00:8::/64'}]}}
"""
    spec = load(text).spec
    families = {network.annotations.name: (not network.disable_ipv4, network.enable_ipv6) for network in spec.networks}
    assert families == {
        "shop_two": (True, True),
        "shop_six": (False, True),
        "shop_implied": (True, True),
        "shop_default": (True, False),
    }
    assert [
        attachment.ipv6_address for attachment in spec.services[0].task.networks if attachment.target == "shop_two"
    ] == ["fd00:9::5"]
    service = "services: {web: {image: x, networks: [n]}}\nnetworks:\n"
    assert "enable_ipv4: cannot disable IPv4" in problems(f"{service}  n: {{enable_ipv4: false}}\n")[0]
    both = problems(f"{service}  n: {{enable_ipv6: false, ipam: {{config: [{{subnet: 'fd00:8::/64'}}]}}}}\n")
    assert "conflicts with the subnet fd00:8::/64" in both[0]


def test_nodes_fill_in_placeholders() -> None:
    """Hostnames, variables, paths and volume names accept Swarm's placeholders. Other braces are left alone."""
    text = """
services:
  db:
    image: x
    hostname: "db-{{.Task.Slot}}"
    environment: {NODE: "{{.Node.Hostname}}", OWN: "{{ .Values.x }}", LABEL: '{{index .Service.Labels "x"}}'}
    volumes: ["data:/data", "/srv/{{.Node.ID}}:/srv"]
volumes: {data: {name: "data-{{.Task.Slot}}"}}
"""
    spec = load(text).spec
    actual = spec.services[0].task.container
    assert actual.hostname == "db-{{.Task.Slot}}"
    assert [mount.source for mount in actual.mounts] == ["data-{{.Task.Slot}}", "/srv/{{.Node.ID}}"]
    assert not spec.volumes, "each node makes its own"
    (found,) = problems(text.replace("Node.ID", "Node.Zone"))
    assert "{{.Node.Zone}} is not a valid placeholder" in found


def test_global_service_rejects_a_replica_count() -> None:
    """``mode: global`` runs one task per node, so a replica count is an error."""
    assert service("deploy: {mode: global}").mode.WhichOneof("mode") == "global"
    assert service("deploy: {mode: replicated, replicas: 3}").mode.replicated.replicas == 3
    for text in ("{mode: global, replicas: 2}", "{mode: global-job, replicas: 2}"):
        (found,) = service_problems(f"deploy: {text}")
        assert "is for replicated services; a global service runs one task per node" in found


def test_all_problems_are_reported_together() -> None:
    """One run reports every problem, each with its line and attribute."""
    found = problems(
        "services:\n  web:\n    image: x\n    deploi: {}\n    models: [a]\n    environment: {A: [1]}\n"
        "  db:\n    imag: y\n"
    )
    assert [item.split(";")[0] for item in found] == [
        "a.yml:4: services.web.deploi: the key is unknown",
        "a.yml:5: services.web.models: not supported",
        "a.yml:6: services.web.environment.A: expected a single value",
        "a.yml:8: services.db.imag: the key is unknown",
    ]
    assert 'did you mean "deploy"?' in found[0]
    assert 'did you mean "image"?' in found[3]


@pytest.mark.parametrize(
    "text",
    [
        "pre_start: [{command: x}]",
        "volumes_from: [x]",
    ],
)
def test_unsupported_attributes_are_rejected(text: str) -> None:
    """An unsupported attribute is an error that names the file and line."""
    found = service_problems(text)
    assert len(found) == 1
    assert found[0].startswith("a.yml:4: services.web")
    assert "not supported" in found[0] or "cannot" in found[0]


@pytest.mark.parametrize(
    "text",
    [
        "ports: ['80:80', '80:81']",
        "volumes: ['nope:/x']",
        "volumes: ['vol/sub:/d']",
        "networks: [nope]",
        "secrets: [nope]",
        "deploy: {replicas: -1}",
        "deploy: {replicas: many}",
        "deploy: {update_config: {order: fast}}",
        "deploy: {update_config: {max_failure_ratio: 2}}",
        "deploy: {resources: {limits: {memory: 1M}}}",
        "mem_limit: 64M\ndeploy: {resources: {limits: {memory: 65M}}}",
        "healthcheck: {interval: 10}",
        "stop_signal: SIGFOO",
        "cap_add: [NET_ADMN]",
        "sysctls: {vm.swappiness: 1}",
        "command: [1]",
        "working_dir: x",
        "environment: [=x]",
        "deploy: {endpoint_mode: dnsrr}\nports: ['80:80']",
        "deploy: {placement: {constraints: [node.role=manager]}}",
        "env_file: missing.env",
        "restart: sometimes",
        "restart: on-failure:x",
        "ulimits: {nofile: {soft: 2, hard: 1}}",
        "depends_on: {nope: {condition: service_started}}",
        "init: maybe",
        "dns: [10.1.1.1, one.one.one.one]",
        "device_cgroup_rules: [x]",
        "blkio_config: {weight: 5}",
        "blkio_config: {device_read_bps: [{path: sda, rate: 1mb}]}",
        "blkio_config: {device_read_iops: [{path: /dev/sda}]}",
        "cpuset: all",
        "uts: host\nhostname: box",
        "oom_score_adj: 2000",
        "image: ''",
        "hostname: true",
        "profiles: []\ndeploy: {restart_policy: {condition: often}}",
        "pull_policy: sometimes",
        "volumes: [{type: bind, target: /x}]",
        "volumes: [{type: tmpfs, target: /x, volume: {nocopy: true}}]",
    ],
)
def test_invalid_values_report_their_location(text: str) -> None:
    """An invalid value is an error that names the file, line and attribute."""
    found = service_problems(text)
    assert len(found) == 1, found
    assert found[0].startswith(("a.yml:3: services.web", "a.yml:4: services.web", "a.yml:5: services.web"))


def test_commands_and_entrypoints() -> None:
    """A string is split into arguments, an empty list clears the image's CMD, and null keeps it."""
    assert list(container("command: sh -c 'a b'").args) == ["sh", "-c", "a b"]
    empty = container("command: []\nentrypoint: [/x]")
    assert (empty.args_set, list(empty.args), empty.entrypoint_set, list(empty.entrypoint)) == (True, [], True, ["/x"])
    assert not container("command:").args_set


def test_name_servers_and_domains() -> None:
    """DNS settings accept a single value or a list, as in Docker."""
    dns = container("dns: 9.9.9.9\ndns_search: [corp.example]\ndns_opt: [ndots:2]").dns
    assert (list(dns.nameservers), list(dns.search), list(dns.options)) == (["9.9.9.9"], ["corp.example"], ["ndots:2"])


def test_environment_files_come_first_and_are_sorted() -> None:
    """Env files apply in order, ``environment`` overrides them, and bare names come from the client."""
    spec = container(
        "env_file: [a.env, {path: b.env, required: false}, {path: c.env, format: raw}]\n"
        "environment: {Z: 1.10, A: yes, T: true, N: 0440, GONE: , HERE: }",
        files={"a.env": "A=file\nB='q'\n", "c.env": "C='q'\n"},
        env={"HERE": "1"},
    )
    assert list(spec.env) == ["A=yes", "B=q", "C='q'", "HERE=1", "N=0440", "T=true", "Z=1.10"]


def test_mounts() -> None:
    """Named, anonymous, bind and tmpfs mounts load in both the short and the long syntax."""
    text = """
services:
  web:
    image: x
    volumes:
      - data:/data:ro
      - /anon
      - ./here:/here
      - ~/home:/home
      - {type: tmpfs, target: /t, tmpfs: {size: 1m, mode: "1777"}}
      - {type: bind, source: /h, target: /b, bind: {propagation: rslave, create_host_path: true}}
    tmpfs: /run:size=64k,mode=700,noexec
volumes: {data: }
"""
    mounts = list(load(text, env={"HOME": "/home/me"}).spec.services[0].task.container.mounts)
    assert [(mount.type, mount.source, mount.target) for mount in mounts] == [
        (MOUNT_TYPE_VOLUME, "shop_data", "/data"),
        (MOUNT_TYPE_VOLUME, "", "/anon"),
        (MOUNT_TYPE_BIND, "/stack/here", "/here"),
        (MOUNT_TYPE_BIND, "/home/me/home", "/home"),
        (MOUNT_TYPE_TMPFS, "", "/t"),
        (MOUNT_TYPE_BIND, "/h", "/b"),
        (MOUNT_TYPE_TMPFS, "", "/run"),
    ]
    assert mounts[0].read_only
    assert (mounts[4].tmpfs.size_bytes, mounts[4].tmpfs.mode) == (1024 * 1024, 0o1777)
    assert mounts[5].bind.create_host_path
    assert (mounts[6].tmpfs.size_bytes, mounts[6].tmpfs.mode, list(mounts[6].tmpfs.options)) == (
        65536,
        0o700,
        ["noexec"],
    )


def test_tmpfs_size_in_percent() -> None:
    """A stack file takes a share of the node's memory, as ``orch run --tmpfs`` does."""
    (service,) = load("services: {web: {image: x, tmpfs: '/run:size=50%'}}").spec.services
    assert list(service.task.container.mounts[0].tmpfs.options) == ["size=50%"]


def test_secrets_and_configs() -> None:
    """Secrets come from files, variables or the cluster; configs also from text; modes are octal."""
    text = """
services:
  web:
    image: x
    secrets: [s1, {source: s2, target: /abs, mode: 0400, uid: "5"}, s3]
    configs: [{source: c1, target: etc/c, mode: "0440"}]
secrets: {s1: {file: ./s.txt}, s2: {environment: TOKEN}, s3: {external: true}}
configs: {c1: {content: "hi $NAME"}}
"""
    spec = load(text, files={"s.txt": "top"}, env={"TOKEN": "t", "NAME": "you"}).spec
    assert [(item.annotations.name, item.data) for item in spec.secrets] == [("shop_s1", b"top"), ("shop_s2", b"t")]
    assert list(spec.external_secrets) == ["s3"]
    assert spec.configs[0].data == b"hi you"
    own = spec.services[0].task.container
    assert [(item.secret_name, item.file.path, item.file.mode, item.file.uid) for item in own.secrets] == [
        ("shop_s1", "s1", 0, ""),
        ("shop_s2", "/abs", 0o400, "5"),
        ("s3", "s3", 0, ""),
    ]
    assert (own.configs[0].file.path, own.configs[0].file.mode) == ("etc/c", 0o440)


def test_restart_and_restart_policy() -> None:
    """Both attributes produce a restart policy, and Compose's values map to Swarm's."""
    assert service("restart: no").task.restart.condition == RESTART_CONDITION_NONE
    assert service("restart: unless-stopped").task.restart.condition == RESTART_CONDITION_ANY
    old = service("restart: on-failure:3").task.restart
    assert (old.condition, old.max_attempts) == (RESTART_CONDITION_ON_FAILURE, 3)
    new = service("restart: always\ndeploy: {restart_policy: {condition: none, delay: 0s}}").task.restart
    assert (new.condition, new.delay_ms, new.HasField("delay_ms")) == (RESTART_CONDITION_NONE, 0, True)


def test_resources_from_old_and_new_attributes() -> None:
    """Limits and reservations come from deploy.resources or the older attributes alike."""
    new = service(
        "deploy: {resources: {limits: {cpus: '0.5', memory: 64M, pids: 5}, reservations: {memory: 32M}}}"
    ).task.resources
    old = service("cpus: 0.5\nmem_limit: 64M\npids_limit: 5\nmem_reservation: 32M").task.resources
    assert new == old
    assert (new.limits.nano_cpus, new.limits.memory_bytes, new.limits.pids) == (500_000_000, 64 * 1024 * 1024, 5)


def test_dependencies_have_their_conditions() -> None:
    """``depends_on`` keeps its conditions, and a missing optional dependency is dropped."""
    loaded = load(
        "services: {a: {image: x, depends_on: {b: {condition: service_healthy}, c: {required: false}}},"
        " b: {image: y, healthcheck: {test: x}}}"
    )
    assert [(item.service, item.condition) for item in loaded.spec.services[0].depends_on] == [
        ("shop_b", DEPENDENCY_CONDITION_HEALTHY)
    ]
    assert not loaded.warnings


def test_awaited_service_restarts_only_on_failure() -> None:
    """A service that others expect to complete defaults to restarting on failure."""
    text = "services: {{a: {{image: x, depends_on: {{b: {{condition: {}}}}}}}, b: {{image: y{}}}}}"
    ends = "service_completed_successfully"
    policies = [
        load(text.format(*values)).spec.services[1].task.restart.condition
        for values in ((ends, ""), (ends, ", restart: always"), ("service_started", ""))
    ]
    assert policies == [RESTART_CONDITION_ON_FAILURE, RESTART_CONDITION_ANY, 0]


def test_container_name_and_links_become_aliases() -> None:
    """Names that files use as host names keep resolving. Only `links` has a warning, because it orders nothing."""
    loaded = load("services: {web: {image: x, links: ['db:database']}, db: {image: y, container_name: mydb}}")
    db = loaded.spec.services[0]
    assert list(db.task.networks[0].aliases) == ["db", "mydb", "database"]
    assert [warning.path for warning in loaded.warnings] == ["services.web.links"]


def test_inactive_profiles_are_skipped_with_a_warning() -> None:
    """A service with a profile is skipped with a warning unless --profile activates it."""
    text = "services: {web: {image: x}, debug: {image: y, profiles: [dev]}}"
    loaded = load(text)
    assert [item.annotations.name for item in loaded.spec.services] == ["shop_web"]
    assert any("left out: debug (dev)" in str(item) for item in loaded.warnings)
    assert len(load(text, profiles=frozenset({"dev"})).spec.services) == 2
    assert problems(text, profiles=frozenset({"nope"}))


def test_builds_name_their_image() -> None:
    """A built image is named after the stack and service unless ``image`` is set."""
    loaded = load(
        "services: {a: {build: ./a}, b: {image: 'b:1', build: {context: ., args: [X, Y=1], dockerfile: docker/File}}}",
        env={"X": "x"},
    )
    first, second = loaded.builds
    assert (first.image, first.context) == ("shop_a:latest", "/stack/a")
    assert (second.image, second.dockerfile, second.options["build_args"]) == (
        "b:1",
        "/stack/docker/File",
        {"X": "x", "Y": "1"},
    )
    assert loaded.spec.services[0].task.container.image == "shop_a:latest"
    [outside] = load("services: {a: {build: {context: a, dockerfile: ../File}}}").builds
    assert outside.dockerfile == "/stack/File"


def test_stack_name_precedence() -> None:
    """The command line overrides `name:`, which overrides the file name. Invalid names are rejected."""
    assert load("name: file\nservices: {a: {image: x}}", stack="line").spec.name == "line"
    assert load("name: ${N}\nservices: {a: {image: x}}", stack="", env={"N": "file"}).spec.name == "file"
    assert load("services: {a: {image: x}}", stack="").spec.name == "a"
    assert "is not a valid stack name" in problems("services: {a: {image: x}}", stack="A b")[0]


def test_files_without_services_are_rejected() -> None:
    """Version 1 files, empty files and files without services each get their own error."""
    assert "version 1 format" in problems("web: {image: x}")[0]
    assert "empty" in problems("# nothing")[0]
    assert "services" in problems("services: {}")[0]


def test_templates() -> None:
    """``template_driver: golang`` marks the content as a template. Other drivers are rejected."""
    text = "services: {{web: {{image: x, configs: [c]}}}}\nconfigs: {{c: {{content: 'x', template_driver: {}}}}}\n"
    assert load(text.format("golang")).spec.configs[0].templated
    assert "template_driver" in problems(text.format("jinja"))[0]


def test_turning_encryption_and_ipv6_off_differs_from_leaving_them_out() -> None:
    """Only a network that leaves them out gets the cluster's defaults."""
    text = "services: {web: {image: x}}\n"
    (unset,) = load(text).spec.networks
    (off,) = load(text + "networks: {default: {enable_ipv6: false, driver_opts: {encrypted: false}}}").spec.networks
    assert (unset.disable_encryption, unset.disable_ipv6) == (False, False)
    assert (off.disable_encryption, off.disable_ipv6, off.encrypted) == (True, True, False)
