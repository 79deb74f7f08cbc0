"""The flags of ``orch service create`` and ``update``."""

import pytest

from orch_cli.dispatch import parse
from orch_cli.errors import UsageError
from orch_cli.service_flags.editing import build_spec
from orch_proto.objects_pb2 import Network
from support.cli.running import built


def test_switch_values_end_at_the_image() -> None:
    """The last value of a switch counts, and the container's own arguments are left alone."""
    container = built("-dtu root --init --init=false --read-only=true web run --init=false -- -t").task.container
    assert (container.tty, container.user, container.init, container.read_only_root) == (True, "root", False, True)
    assert container.args == ["run", "--init=false", "--", "-t"]


def test_update_keeps_everything_else() -> None:
    """An update changes only what it names, and keeps what Docker's form cannot express."""
    stored = built("--read-only -p 81:80 --network host --cap-drop all web")
    stored.endpoint.ports[0].host_ip = "127.0.0.1"
    assert built("web", stored) == stored
    updated = built("web --read-only=false --args -v", stored)
    assert (updated.endpoint, updated.task.container.args) == (stored.endpoint, ["-v"])
    assert not updated.task.container.read_only_root


@pytest.mark.parametrize("port", ["81:80", "82:80", "81:8080"])
def test_a_port_that_changes_one_of_its_numbers_stays_private(port: str) -> None:
    """The flags cannot name an address, so the user could not keep it otherwise."""
    stored = built("-p 81:80 web")
    stored.endpoint.ports[0].host_ip = "127.0.0.1"
    (changed,) = built(f"web --publish-rm 80 --publish-add {port}", stored).endpoint.ports
    assert f"{changed.host_ip}:{changed.published_port}:{changed.target_port}" == f"127.0.0.1:{port}"


@pytest.mark.parametrize(("old", "new"), [("81:80", "82:8080"), ("80", "82:8080"), ("81:80", "81:80/udp")])
def test_a_public_port_in_place_of_a_private_one_is_reported(old: str, new: str) -> None:
    """The two have nothing in common, so the new one does not get the address."""
    stored = built(f"-p {old} web")
    stored.endpoint.ports[0].host_ip = "127.0.0.1"
    _, arguments = parse("service", "update", f"web --publish-rm 80 --publish-add {new}".split(), "")
    spec, (warning,) = build_spec(arguments, stored)
    assert [port.host_ip for port in spec.endpoint.ports] == [""]
    assert "on all addresses" in warning
    stored.endpoint.ports[0].host_ip = "::"
    assert build_spec(arguments, stored)[1] == []


def test_capability_flags_match_any_spelling() -> None:
    """Adding a capability again changes nothing, and dropping one revokes it."""
    stored = built("web")
    stored.task.container.cap_add.extend(["SYS_TIME", "kill"])
    assert built("web --cap-add CAP_KILL", stored) == stored
    assert built("web --cap-drop sys_time", stored).task.container.cap_add == ["kill"]


def test_gpus_replace_only_gpus() -> None:
    """A service keeps its other devices, and its GPUs unless the flag is given."""
    stored = built("--gpus 2 web")
    stored.task.container.device_requests.add(kind="a.com/tpu", count=1)
    assert built("web", stored) == stored
    for count, expected in ((3, [("", 3), ("a.com/tpu", 1)]), (0, [("a.com/tpu", 1)])):
        requests = built(f"web --gpus {count}", stored).task.container.device_requests
        assert [(each.kind, each.count) for each in requests] == expected


def test_job_counts_and_swap() -> None:
    """A job runs all its tasks at once by default, and swap comes on top of the memory limit."""
    spec = built("--mode replicated-job --replicas 3 --limit-memory 8m --memory-swap 2m web")
    assert spec.mode.replicated_job.max_concurrent == spec.mode.replicated_job.total_completions == 3
    assert spec.task.resources.limits.memory_swap_bytes == 10 * 2**20


@pytest.mark.parametrize(
    "words",
    [
        "--replicas 2 --mode global",
        "--max-concurrent 1",
        "--detach=maybe",
        "--mount src=a",
        "--mount dst=/a,tmpfs-size=1m",
        "--publish 127.0.0.1:80:80",
        "--update-order random",
        "--credential-spec file://a",
        "--no-healthcheck --health-retries 1",
        "--env-file /missing",
        "--ulimit nofile",
    ],
)
def test_errors_name_the_flag(words: str) -> None:
    """Invalid and unsupported values are refused."""
    with pytest.raises(UsageError, match=words.replace("=", " ").split()[0]):
        built(f"{words} web")


@pytest.mark.parametrize(
    ("created", "removal", "left"),
    [
        ("-p 81:80 -p 82:80", "--publish-rm 82:80", "-p 81:80"),
        ("-p 81:80 -p 82:80 -p 81:80/udp", "--publish-rm 80", "-p 81:80/udp"),
        ("-p 81-83:91-93/udp", "--publish-rm 82-83:92-93/udp", "-p 81:91/udp"),
        ("-p 81:80 -p published=82,target=80,mode=host", "--publish-rm target=80,mode=host", "-p 81:80"),
        ("-p 81:80", "--publish-rm 82:80", None),
        ("-p 81:80", "--publish-rm 81", None),
        ("-e A=1 -e B=2 -e C=3", "--env-rm A --env-rm B=2", "-e C=3"),
        ("-e A=1", "--env-rm A=2", None),
        ("-l a=1 -l b=2 -l c=3", "--label-rm a --label-rm b=2", "-l c=3"),
        ("--container-label a=1", "--container-label-rm a=2", None),
        ("--sysctl net.a=1 --sysctl net.b=1", "--sysctl-rm net.a=1", "--sysctl net.b=1"),
        ("--ulimit core=1 --ulimit nofile=9", "--ulimit-rm nofile=9", "--ulimit core=1"),
        ("--ulimit core=1", "--ulimit-rm core=2", None),
        ("--generic-resource a=1 --generic-resource b=1", "--generic-resource-rm a", "--generic-resource b=1"),
        ("--host a:10.0.0.1 --host a:10.0.0.2", "--host-rm a=10.0.0.1", "--host a:10.0.0.2"),
        ("--mount src=a,dst=/a --mount src=a,dst=/b", "--mount-rm /a/", "--mount src=a,dst=/b"),
        ("--mount src=a,dst=/a --mount src=a,dst=/b", "--mount-rm src=a,dst=/b", "--mount src=a,dst=/a"),
        ("--mount src=a,dst=/a", "--mount-rm src=b,dst=/a", None),
        ("--secret a --secret src=a,target=b", "--secret-rm src=a,target=b", "--secret a"),
        ("--config a --config b", "--config-rm a", "--config b"),
        ("--dns-option a:1 --dns-option b", "--dns-option-rm a:1", "--dns-option b"),
        ("--constraint a==1 --constraint a!=2", "--constraint-rm a==1", "--constraint a!=2"),
        ("--group 1", "--group-rm 2", None),
    ],
)
def test_a_removal_takes_exactly_what_it_names(created: str, removal: str, left: str | None) -> None:
    """Everything else stays, and a removal that matches nothing says so."""
    _, arguments = parse("service", "update", f"{removal} web".split(), "")
    spec, warnings = build_spec(arguments, built(f"{created} web"))
    assert spec == built(f"{left or created} web")
    assert warnings == ([] if left else [f"{removal} has no effect: the service has no such entry"])


@pytest.mark.parametrize("length", [25, 12])
def test_ids_work_like_names(length: int) -> None:
    """Secrets, configs and networks can be removed by their ID, in full or as `ls` shows it."""
    stored, object_id = built("--secret a --config a --network a web"), "0123456789abcdefghijklmno"
    container = stored.task.container
    container.secrets[0].secret_id = container.configs[0].config_id = stored.task.networks[0].target = object_id
    network = Network(id=object_id)
    network.spec.annotations.name = "a"
    words = [f"--{kind}-rm={object_id[:length]}" for kind in ("secret", "config", "network")]
    assert build_spec(parse("service", "update", [*words, "web"], "")[1], stored, [network]) == (built("web"), [])
    assert built("--secret-rm 0 web", stored).task.container.secrets


def test_the_domain_name_survives_other_updates() -> None:
    """Docker's form has no field for it."""
    stored = built("--domainname example.test web")
    assert built("--hostname mail web", stored).task.container.domainname == "example.test"
    assert built("--domainname= web", stored) == built("web")


def test_route_flags() -> None:
    """Routes are added, replaced and removed by host and path. Other flags keep them, the canary and the idle time."""
    stored = built("--route A.test --route a.test/x,port=81 --idle-after 1m --canary 2,traffic=10% web")
    assert (stored.idle_after_ms, stored.canary.replicas, stored.canary.traffic) == (60_000, 2, 0.1)
    assert built("web", stored) == stored
    assert built("web --canary promote_after=10m", stored).canary.promote_after_ms == 600_000
    assert not built("web --idle-after 0 --canary 0", stored).HasField("canary")
    updated = built("web --route-rm a.test --route-add a.test/x,port=82,strip_path=true", stored)
    assert [(route.path, route.port, route.strip_path) for route in updated.endpoint.routes] == [("/x", 82, True)]
    assert updated.task == stored.task
    assert not built("web --route-rm a.test", updated).endpoint.routes
    assert not build_spec(parse("service", "update", ["web", "--route-add", "b.test"], "")[1], stored)[1]
    labelled = built("web --route-add b.test", built("--label orch.routes=a.test web"))
    assert (len(labelled.endpoint.routes), dict(labelled.annotations.labels)) == (2, {})
    with pytest.raises(UsageError, match="port is a number"):
        built("--route a.test,port=http web")


def test_replacing_a_route_does_not_drop_its_access_rules_by_accident() -> None:
    """Both pieces of advice work."""
    stored = built("--route a.test,basic_auth=users web")
    message = (
        "a.test would lose basic_auth: "
        "add basic_auth=users to keep its access rules, or --route-rm a.test to replace it"
    )
    with pytest.raises(UsageError, match=message):
        built("web --route-add a.test,port=81", stored)
    assert built("web --route-add a.test,port=81,basic_auth=users", stored).endpoint.routes[0].port == 81
    (opened,) = built("web --route-add a.test --route-rm a.test", stored).endpoint.routes
    assert not opened.HasField("access_rules")


def test_adding_an_access_rule_does_not_drop_another() -> None:
    """The advice has all that the route would lose, including the port that the managers cannot find again."""
    stored = built("--route a.test,port=81,basic_auth=users,public_paths=/hooks web")
    with pytest.raises(UsageError, match=r"a\.test .* port=81,basic_auth=users,public_paths=/hooks "):
        built("web --route-add a.test,allow_ips=10.0.0.0/8", stored)
    (swapped,) = built("web --route-add a.test,allow_ips=10.0.0.0/8 --route-rm a.test", stored).endpoint.routes
    assert (swapped.access_rules.basic_auth, list(swapped.access_rules.allow_ips)) == ("", ["10.0.0.0/8"])


def test_replacing_a_route_names_the_options_that_it_loses() -> None:
    """Whoever adds one key may expect the others to stay."""
    stored = built("--route a.test,port=50051,sticky=true web")
    _, (warning,) = build_spec(parse("service", "update", ["web", "--route-add", "a.test,protocol=h2c"], "")[1], stored)
    assert "had port=50051,sticky=true" in warning


def test_an_unchanged_label_does_not_replace_newer_access_rules() -> None:
    """A rollback restores the label but keeps the access rules, and a new port makes orch read the label again."""
    stored = built("--label orch.routes=a.test web")
    stored.endpoint.routes[0].access_rules.basic_auth = "users"
    spec, warnings = build_spec(parse("service", "update", ["web", "--publish-add", "81:80"], "")[1], stored)
    assert spec.endpoint.routes[0].access_rules.basic_auth == "users"
    assert (
        "a.test has access rules that differ from those in the label orch.routes: "
        "set the route again, or correct the label" in warnings[0]
    )


def test_a_label_that_is_spelt_like_the_flag_gives_a_warning() -> None:
    """Docker's clients get the same one."""
    (warning,) = build_spec(parse("service", "create", ["--label", "orch.route=a.test", "web"], "")[1], None)[1]
    assert "write orch.routes" in warning
