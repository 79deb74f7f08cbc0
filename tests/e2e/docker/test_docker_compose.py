"""Docker Compose runs a project, changes it and removes it."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from support.cluster.playground_driver import Playground, Result
from support.docker.clients import DockerCli, user_env

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("Compose files and Docker tools work")]
PROJECT = """
services:
  db:
    image: test:1
    init: true
    command: sh -c 'sleep 1; touch /data/ready; echo db is up; exec httpd -f -h /data'
    environment: {MODE: "${MODE:-}"}
    healthcheck: {test: [CMD, wget, -qO-, 127.0.0.1/ready], interval: 500ms, retries: 20}
    restart: unless-stopped
    volumes: ["data:/data", /scratch]
    networks:
      back: {aliases: [store.example.test], ipv4_address: 10.214.0.100}
  web:
    image: test:1
    init: true
    command: sh -c 'wget -qO- store.example.test/none; exec httpd -f -h /etc'
    environment: {MODE: "${MODE:-}"}
    depends_on: {db: {condition: service_healthy}}
    restart: always
    ports: ["18461:80"]
    networks: [default, back]
  worker:
    image: test:1
    init: true
    command: sleep 600
volumes: {data: {}}
networks:
  back:
    ipam: {config: [{subnet: 10.214.0.0/24}]}
"""


def test_project(playground: Playground) -> None:
    """Compose replaces only what has changed, and the new containers get the names, ports, addresses and volumes."""
    docker, path = DockerCli(playground, plugins=("compose",)), playground.file(PROJECT, "project.yml")

    def compose(*words: str, mode: str = "two", ok: bool = True) -> Result:
        return docker("compose", "-p", "site", "-f", path, *words, env={"MODE": mode}, ok=ok)

    def listed(field: str) -> dict[str, Any]:
        return {
            (row := json.loads(line))["Name"]: row[field]
            for line in compose("ps", "-a", "--format=json").stdout.splitlines()
        }

    def check_data() -> None:
        assert compose("exec", "db", "cat", "/data/a", "/scratch/b").stdout == "a\nb\n"
        assert compose("exec", "web", "wget", "-qO-", "10.214.0.100/a").stdout == "a\n"
        assert playground.get(18461, "/hostname").strip() == listed("ID")["site-web-1"][:12]

    try:
        compose("up", "-d", "--wait", mode="one")
        first = listed("ID")
        assert listed("Health")["site-db-1"] == "healthy"
        compose("exec", "db", "sh", "-c", "echo a >/data/a; echo b >/scratch/b")
        compose("up", "-d", mode="one")
        assert listed("ID") == first
        compose("up", "-d", "--wait")
        assert {name for name, each in listed("ID").items() if each == first[name]} == {"site-worker-1"}
        assert compose("exec", "web", "sh", "-c", "echo $MODE").stdout == "two\n"
        check_data()
        compose("up", "-d", "--wait", "--force-recreate", "--scale=worker=2")
        assert set(listed("State").items()) == {(name, "running") for name in (*first, "site-worker-2")}
        check_data()
        compose("restart")
        compose("stop")
        assert set(listed("State").values()) == {"exited"}
        compose("start")
        check_data()
        assert compose("run", "--rm", "web", "wget", "-qO-", "store.example.test/a").stdout == "a\n"
        assert compose("run", "--rm", "worker", "sh", "-c", "exit 3", ok=False).status == 3
        assert compose("logs", "db").stdout.count("db is up") >= 2
        scratch = docker("inspect", "--format={{range .Mounts}}{{.Name}} {{end}}", "site-db-1").stdout.split()
        compose("down")
        assert not listed("ID")
        compose("up", "-d", "--wait", "db")
        assert compose("exec", "db", "cat", "/data/a").stdout == "a\n"
    finally:
        compose("down", "-v")
    docker("volume", "rm", *(name for name in scratch if name != "site_data"))
    assert "site_" not in docker("volume", "ls").stdout + docker("network", "ls").stdout


def test_user_with_a_team(playground: Playground, tmp_path: Path) -> None:
    """Compose replaces a member's container and keeps its anonymous volume. No name leaves the team."""
    docker = DockerCli(playground, plugins=("compose",))
    project = (
        """services: {job: {image: "test:1", command: "sh -c 'echo $MODE >>/v/log; cat /v/log'", volumes: [/v]}}"""
    )
    compose = ("compose", "-p", "team", "-f", playground.file(project, "team.yml"))
    with playground.team("team"):
        env = user_env(playground, tmp_path, "cora", "--team=team")
        try:
            docker(*compose, "up", env=env | {"MODE": "one"})
            assert docker(*compose, "up", "--no-log-prefix", env=env | {"MODE": "two"}).stdout.count("one\ntwo\n") == 1
            assert docker("ps", "-a", "--format={{.Names}}", env=env).stdout == "team-job-1\n"
            for name in ("other", "0123456789ab_other"):
                assert "does not belong to team" in docker("rename", "team-job-1", name, env=env, ok=False).stderr
        finally:
            docker(*compose, "down", "-v", env=env)


def test_attached_up_outlives_a_restart(playground: Playground) -> None:
    """``compose up`` keeps following its only service while another client restarts it."""
    docker = DockerCli(playground, plugins=("compose",))
    project = """services: {a: {image: "test:1", command: "sh -c 'echo run; exec sleep 600'", stop_grace_period: 0s}}"""
    compose = ("compose", "-p", "again", "-f", playground.file(project, "again.yml"))
    command = [str(docker.program), *compose, "up", "--no-log-prefix"]
    with subprocess.Popen(command, env=docker.env, stdout=subprocess.PIPE, text=True) as attached:
        try:
            assert "run\n" in (attached.stdout or ())
            docker(*compose, "restart")
            assert "run\n" in (attached.stdout or ())
            assert attached.poll() is None
        finally:
            docker(*compose, "down")
