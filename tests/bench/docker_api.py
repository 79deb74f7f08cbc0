"""Measures the Docker API with 100 services: the cost of polling, the gateway's memory and `docker service ls`.

The baseline is dockerd, if it is on PATH. Run as root:

    PYTHONPATH=tests tests/isolated.sh .venv/bin/python tests/bench/docker_api.py
"""

import http.client
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

from bench import dockerd
from bench.playground_setup import bench_playground, summary
from support.cluster.playground_driver import command_line, wait_for
from support.docker.clients import ApiClient, installed_client

SERVICES = 100
CLIENTS = 15
INTERVAL_S = 0.2
ROUNDS = 50


def populate(api: ApiClient, image: str) -> None:
    """Creates the services. The polled ones have a running task, and the others a pending one."""
    for number in range(SERVICES):
        template = {
            "ContainerSpec": {"Image": image, "Args": ["sleep", "infinity"], "StopGracePeriod": 0},
            "Placement": {"Constraints": [] if number < CLIENTS else ["node.role==worker"]},
        }
        spec = {"Name": f"web{number}", "TaskTemplate": template}
        response = api.request("POST", "/services/create", spec, {"Content-Type": "application/json"})
        assert response.status == 201, response
    wait_for(lambda: sum(task["Status"]["State"] == "running" for task in api.get("/tasks")) == CLIENTS, "tasks", 90)


def poll(api: ApiClient, number: int) -> None:
    """Makes the calls of docker's progress display. The clients are spread evenly over the interval."""
    filters = quote(json.dumps({"service": [f"web{number}"], "_up-to-date": ["true"]}))
    connection, started_s = http.client.HTTPConnection("docker"), time.monotonic()
    with api.connect() as connection.sock:
        for count in range(ROUNDS):
            time.sleep(max(0, started_s + (count + number / CLIENTS) * INTERVAL_S - time.monotonic()))
            for path in (f"services/web{number}?insertDefaults=false", f"tasks?filters={filters}", "nodes"):
                connection.request("GET", f"/v1.45/{path}")
                response = connection.getresponse()
                assert response.read()
                assert response.status == 200


def cpu_s(pid: int) -> float:
    """Returns the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def report_polling(api: ApiClient, pids: dict[str, int], *, writes: int) -> None:
    """Prints each process's share of a core while the clients poll and another one makes evenly spaced writes."""
    before, started_s = {name: cpu_s(pid) for name, pid in pids.items()}, time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as threads:
        results = threads.map(poll, [api] * CLIENTS, range(CLIENTS))
        for count in range(writes):
            time.sleep(max(0, started_s + count * ROUNDS * INTERVAL_S / writes - time.monotonic()))
            service = api.get("/services/web0")
            path = f"/services/web0/update?version={service['Version']['Index']}"
            assert api.request("POST", path, service["Spec"] | {"Labels": {"count": str(count)}}).status == 200
        list(results)
    elapsed_s = time.monotonic() - started_s
    shares = (f"{name} {(cpu_s(pid) - before[name]) / elapsed_s:.1%}" for name, pid in pids.items())
    print(f"polling for {elapsed_s:.1f} s with {writes} updates: {', '.join(shares)}")


def report_listing(sockets: dict[str, Path]) -> None:
    """Times `docker service ls`, alternating between the servers."""
    times: dict[str, list[float]] = {name: [] for name in sockets}
    for name in [*sockets] * 30:
        command = [str(installed_client("docker-29")), "--host", f"unix://{sockets[name]}", "service", "ls"]
        started_s = time.monotonic()
        assert subprocess.check_output(command).count(b"\n") == SERVICES + 1
        times[name].append(time.monotonic() - started_s)
    for name, values in times.items():
        print(f"docker service ls, {name}: {summary(values)}")


def main() -> None:
    """Prints all measurements."""
    with bench_playground() as playground:
        api = ApiClient(playground.node.docker_socket)
        populate(api, "test:1")
        gateway = next(item.pid for item in playground.processes(1) if "orch_gateway" in command_line(item.pid))
        for writes in (0, 10):
            report_polling(api, {"gateway": gateway, "manager": playground.process("manager").pid}, writes=writes)
        for line in Path(f"/proc/{gateway}/smaps_rollup").read_text().splitlines():
            if line.startswith(("Rss:", "Pss:")):
                print(f"idle gateway, {line.split()[0]} {int(line.split()[1]) / 1024:.1f} MiB")
        if reason := dockerd.unavailable_reason():
            print(f"no baseline: {reason}")
            report_listing({"orch": api.path})
            return
        with dockerd.swarm() as baseline:
            populate(ApiClient(baseline.socket), "bench:1")
            report_listing({"orch": api.path, "dockerd": baseline.socket})


if __name__ == "__main__":
    main()
