"""The audit log and quotas through the command line."""

import tarfile
from pathlib import Path

import pytest

from support.cluster.commands import records
from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.slow


def test_relayed_calls_have_their_real_outcome(playground: Playground, tmp_path: Path) -> None:
    """A successful import or build is recorded as OK, and a failed build as failed."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY root.tar /\n")
    build = ("build", "--node", playground.node.hostname, "-t", "audited:1", str(tmp_path))
    assert "cannot build audited:1" in playground.orch(*build, ok=False).stderr
    with tarfile.open(tmp_path / "root.tar", "w") as archive:
        archive.add(tmp_path / "Dockerfile", "file")
    playground.orch(*build)
    playground.orch("image", "import", str(tmp_path / "root.tar"), "audited:2")
    outcomes = [item["outcome"] for item in records(playground, "method=SendToNode") if item["outcome"] != "STARTED"]
    playground.orch("image", "rm", "audited:1", "audited:2")
    assert outcomes[-3:] == ["FAILED_PRECONDITION", "OK", "OK"]
    assert records(playground, f"action=import image audited:2 on {playground.node.hostname}")


def test_refused_copy_is_audited(playground: Playground, tmp_path: Path) -> None:
    """The client reports a copy that would write through a link, and the record of the copy names the node."""
    playground.deploy("copied", "services: {web: {image: test:1, stop_grace_period: 0s}}")
    (tmp_path / "etc").symlink_to(".")
    assert "unsafe copy" in playground.orch("cp", "copied_web:/etc", str(tmp_path), ok=False).stderr
    playground.orch("stack", "rm", "copied")
    found = {item["method"]: item for item in records(playground, "object=copied_web")}
    assert found["Control/ReportRefusal"]["decision"] == "denied"
    assert found["Control/Exec"]["action"] == f"copy files from copied_web.1 on {playground.node.hostname}"


def test_refused_local_build_is_audited(playground: Playground, tmp_path: Path) -> None:
    """A build through the node's own socket that the node denies appears in the cluster's audit log."""
    (tmp_path / "Dockerfile").write_text("FROM test:1\nRUN --security=insecure true\n")
    with playground.denying("privileged"):
        playground.orch("build", "--allow", "security.insecure", "--no-cache", str(tmp_path), ok=False)
        record = wait_for(lambda: records(playground, "method=Node/Build"), "the refusal")[-1]
    assert record["decision"] == "denied"
    assert record["reason"] == "the node does not allow it"


def test_any_manager_shows_all_denials(healthy_cluster: Playground) -> None:
    """Denials by role, quota, permissions and node name their original caller, whichever manager recorded them."""
    follower, other = sorted({1, 2, 3} - {healthy_cluster.leader()})
    healthy_cluster.orch("team", "create", "shop", "--adopt", "--tasks", "1", "--memory", "1G")
    healthy_cluster.orch("team", "update", "shop", "--memory", "unlimited")
    config = healthy_cluster.user("dave", "--team=shop")
    listed = healthy_cluster.orch("team", "ls", "--format={{.Name}}, {{.Members}}, {{.Tasks}}, {{.Memory}}").stdout
    assert listed == "shop, dave, 0 of 1, 0B of unlimited\n"

    def refusal(*words: str) -> str:
        return healthy_cluster.orch(
            "--host", f"tcp://{healthy_cluster.node_layout(follower).address}:2377", *words, env=config, ok=False
        ).stderr

    def web(settings: str) -> str:
        return f"services: {{web: {{image: test:1, {settings}}}}}"

    assert "admin role" in refusal("events", "--audit")
    assert "admin role" in refusal("team", "rm", "shop")
    assert "quota of team shop" in refusal(
        "deploy", "--stack", "shop", healthy_cluster.file(web("deploy: {replicas: 2}"))
    )
    assert "privileged" in refusal("deploy", "--stack", "shop", healthy_cluster.file(web("privileged: true")))
    read, _, quota, permissions = records(healthy_cluster, "user=dave", "decision=denied", node=other)
    assert records(healthy_cluster, "caller=dav", node=other)
    assert not records(healthy_cluster, "user=dav", node=other)
    assert read["manager"] == quota["via"] != quota["manager"]
    assert read["address"].split(":")[0] == quota["address"].split(":")[0] != ""
    assert permissions["privileges"] == ["privileged"]
    healthy_cluster.orch("user", "rm", "dave")
    healthy_cluster.orch("team", "rm", "shop")

    healthy_cluster.deploy("shop", web("user: no-such-user"), "--detach")
    assert (
        "shop_web"
        in wait_for(lambda: records(healthy_cluster, "method=Node/StartTask"), "a rejected task")[0]["object"]
    )

    healthy_cluster.power_off(follower)
    partial = healthy_cluster.orch("events", "--audit", "--no-follow", node=other, ok=False)
    assert f"manager {healthy_cluster.node_layout(follower).hostname} does not answer" in partial.stderr
    assert ": deploy stack shop: denied, it exceeds a quota" in partial.stdout


def test_records_say_what_happened_without_output(playground: Playground) -> None:
    """Records name actions as people do. Neither they nor the logs of the node hold a hook's command or output."""
    hook = "post_start: [{command: [sh, -c, 'echo CANARY; exit 1']}]"
    playground.deploy("hooked", f"services: {{web: {{image: test:1, stop_grace_period: 0s, {hook}}}}}", "--detach")
    failure = wait_for(lambda: records(playground, "method=Node/StartTask", "object=hooked_web"), "the failure")[0]
    assert "CANARY" in playground.orch("ps", "--no-trunc", "--all", "--filter=stack=hooked").stdout
    playground.orch("service", "scale", "--detach", "hooked_web=0")
    playground.orch("stack", "rm", "hooked")
    assert failure["reason"] == "a hook failed"
    text = playground.orch("events", "--audit", "--no-follow").stdout
    for line in ("deploy stack hooked: done", "scale hooked_web to 0: done", "remove stack hooked: done"):
        assert line in text
    assert "CANARY" not in text
    log = playground.node.log_file.read_text()
    assert "a hook failed" in log
    assert "CANARY" not in log
