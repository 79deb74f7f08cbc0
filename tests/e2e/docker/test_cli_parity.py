"""Compares orch's command line with the real docker command."""

import json
import re
from collections.abc import Iterator

import pytest

from orch_cli.command_table import GROUPS
from orch_cli.dispatch import describe_commands, dispatch
from orch_cli.errors import UsageError
from support.cluster.playground_driver import Playground, wait_for
from support.docker.clients import ApiClient, DockerCli

pytestmark = pytest.mark.slow

CREATE = """-d --replicas 0 -l a=1 -l b --container-label c=2 -e A=1 -e B=x=y --entrypoint /bin/sh -u 1:2 -w /w -t
--init --read-only --group 5 --hostname h --host db:127.0.0.2 --dns 127.0.0.3 --dns-option ndots:2 --dns-search a.test
--secret src=parity,target=s,uid=3,mode=0400 --config parity --network name=parity,alias=x -p 80 -p 53/udp
--mount src=v,dst=/v,ro,volume-label=a=b --mount type=tmpfs,dst=/w,tmpfs-size=1m,tmpfs-mode=1770 --cap-drop chown
--sysctl net.core.somaxconn=99 --ulimit nofile=10:20 --stop-signal SIGINT --stop-grace-period 2s --health-cmd true
--health-interval 1s --health-timeout 2s --health-retries 4 --health-start-period 3s --health-start-interval 1s
--limit-cpu 0.5 --limit-memory 64m --limit-pids 9 --reserve-cpu 0.1 --reserve-memory 8m --generic-resource gpu=2
--constraint node.role==manager --placement-pref spread=node.labels.a --replicas-max-per-node 2 --restart-delay 1s
--restart-condition on-failure --restart-max-attempts 2 --restart-window 1m --log-driver local --log-opt max-file=2
--update-delay 1s --update-order start-first --update-parallelism 0 --update-failure-action rollback
--update-monitor 1s --rollback-monitor 1s --rollback-max-failure-ratio 0.5 test:1 -c true"""
UPDATE = """--detach=true --label-rm a --label-add z=9 --env-rm A --env-add B=2 --args -x --read-only=false --group-rm 5
--host-rm db:127.0.0.2 --dns-rm 127.0.0.3 --secret-rm parity --secret-add parity --config-rm parity --network-rm parity
--publish-rm 53/udp --publish-add target=90,mode=host --mount-rm /w --mount-add src=other,dst=/v --no-healthcheck
--sysctl-rm net.core.somaxconn --ulimit-add nofile=30 --generic-resource-rm gpu --constraint-rm node.role==manager
--placement-pref-rm spread=node.labels.a --limit-memory 0 --log-driver json-file --force"""
TEMPLATE = """{{.ID}} {{.Spec.Labels}} {{json .Spec.Labels}} {{index .Spec.Labels "a"}}|{{index .Spec.Labels "no"}}|
{{range $k, $v := .Spec.Labels}}{{printf "%-3s=%q" $k $v}} {{$.Spec.Name | upper}}{{end}}
{{with .Spec.TaskTemplate.ContainerSpec}}{{.Image}} {{.Env}} {{join .Args ","}} {{len .Mounts}} {{.OpenStdin}}
{{- (index .Mounts 0).Target}} {{index (split .Image ":") 1}} {{truncate .Image 2 | title}}{{end}}
{{$n := 0}}{{range .Spec.EndpointSpec.Ports}}{{if gt .TargetPort 60}}{{$n = .TargetPort}}{{end}}{{end}}{{println $n 1}}
{{if and .JobStatus (index .ID 99)}}a{{else if eq .Spec.Name "x"}}b{{else}}{{print 1 2 "c"}}{{end}}
{{range .Spec.TaskTemplate.ContainerSpec.CapabilityAdd}}x{{else}}{{slice .ID 1 3}}{{end}}"""


@pytest.fixture
def objects(api: ApiClient, playground: Playground) -> Iterator[None]:
    """A secret, a config and a network named ``parity``. Teardown also removes the tests' services."""
    kinds = ("secrets", "configs", "networks")
    body = {"Name": "parity", "Data": "eA=="}
    for kind in kinds:
        assert api.request("POST", f"/{kind}/create", body).status == 201
    yield
    for name in ("by-orch", "by-docker"):
        api.request("DELETE", f"/services/{name}")
    wait_for(lambda: not {"by-orch", "by-docker"} & set(playground.services()), "the removal of the services")
    for kind in kinds:
        api.request("DELETE", f"/{kind}/parity")


@pytest.mark.parametrize("verb", ["create", "update"])
def test_every_service_flag_exists(docker: DockerCli, verb: str) -> None:
    """The command accepts every flag in docker's help. Its own help omits those that have no effect."""
    _, commands = describe_commands(shortcuts=False)
    [parser] = [parser for group, name, parser in commands if (group, name) == ("service", verb)]
    docker_has = re.findall(r" (--?[a-z][a-z-]*)", docker("service", verb, "--help").stdout)
    assert set(docker_has) <= parser._option_string_actions.keys()


@pytest.mark.long
def test_every_verb_exists_or_names_a_substitute(docker: DockerCli) -> None:
    """No docker command ends in a bare "unknown"."""
    missing = []
    docker_has = re.findall(r"(?m)^  ([a-z]+) +Manage ", docker("--help").stdout)
    assert "service" in docker_has
    for group in ("", "swarm", "container", *GROUPS.keys() & docker_has):
        for verb in re.findall(r"(?m)^  ([a-z][a-z-]+) +[A-Z]", docker(*group.split(), "--help").stdout):
            try:
                dispatch([*group.split(), verb, "--help"])
            except SystemExit:
                pass
            except UsageError as error:
                if not error.advice or error.advice.startswith("see `"):
                    missing.append((group, verb))
    assert not missing


@pytest.mark.usefixtures("objects")
def test_same_flags_and_templates_give_the_same_result(docker: DockerCli, playground: Playground) -> None:
    """Both commands create, show and update a service alike."""

    def assert_same_specs() -> None:
        ours, theirs = (
            item["Spec"] for item in json.loads(docker("service", "inspect", "by-orch", "by-docker").stdout)
        )
        assert ours | {"Name": "by-docker"} == theirs

    playground.orch("service", "create", "--name", "by-orch", *CREATE.split())
    docker("service", "create", "--name", "by-docker", "--no-resolve-image", *CREATE.split())
    assert_same_specs()
    inspect = ("service", "inspect", "-f", TEMPLATE, "by-orch")
    assert playground.orch(*inspect).stdout == docker(*inspect).stdout
    playground.orch("service", "update", "by-orch", *UPDATE.split())
    docker("service", "update", "by-docker", *UPDATE.split())
    assert_same_specs()


@pytest.mark.usefixtures("objects")
@pytest.mark.long
def test_create_and_update_wait(playground: Playground) -> None:
    """The commands return once the new tasks run, and the same image replaces nothing."""

    def run(words: str) -> dict[str, list[str]]:
        playground.orch("service", *words.split())
        return {task.id: list(task.spec.container.env) for task in playground.running("by-orch")}

    quick = "--stop-grace-period 0s --update-monitor 200ms --rollback-monitor 200ms"
    first = run(f"create --detach=false --name by-orch {quick} -e V=1 --secret parity test:1")
    assert list(first.values()) == [["V=1"]]
    assert run("update --image test:1 by-orch") == first
    assert list(run("update --env-add V=2 --network-add parity by-orch").values()) == [["V=2"]]
    assert list(run("update --rollback by-orch").values()) == [["V=1"]]


@pytest.mark.usefixtures("objects")
def test_inspect_finds_any_kind_of_object(docker: DockerCli, playground: Playground) -> None:
    """`orch inspect` shows what docker shows, and finds a container by the ID that `run` printed."""
    container = docker("run", "-d", "--network", "none", "test:1", "sleep", "99").stdout.strip()
    try:
        for words in (
            ("{{.Id}} {{.State.Status}} {{.Config.Env}} {{.Image}}", container[:12]),
            ("{{.Id}}", "parity", "test:1"),
            ("{{.ID}}", "--type", "secret", "parity"),
        ):
            assert playground.orch("inspect", "-f", *words).stdout == docker("inspect", "-f", *words).stdout
        result = playground.orch("inspect", "no-such-thing", container, ok=False)
        assert (result.status, len(json.loads(result.stdout))) == (1, 1)
        assert "no object has this name or ID" in result.stderr
    finally:
        docker("rm", "-f", container)


def test_info_and_version_take_templates(docker: DockerCli, playground: Playground) -> None:
    """The templates of provisioning scripts give the same output with both commands."""
    template = "{{.Name}} {{.NCPU}} {{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}} {{.Swarm.Cluster.ID}}"
    assert playground.orch("info", "-f", template).stdout == docker("info", "-f", template).stdout
    own = playground.orch("version", "-f", "{{.Server.Version}}").stdout
    assert docker("version", "-f", "{{.Server.Version}}").stdout.endswith(f"+orch.{own}")
