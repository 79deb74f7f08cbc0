"""The stack under test. Its programs ignore SIGTERM, so that a slot that does not wait overlaps for seconds."""

import json
import os
import random
import shutil
import signal
import tarfile
from collections import Counter
from contextlib import suppress

from e2e.faults.checks import programs
from e2e.faults.driver import NODES, CommandError, Driver

CHANGES = ("scale", "update", "rollback", "crash", "redeploy")


class Workload:
    """``web`` moves freely, ``each`` is global, ``one`` has a volume, and ``db`` keeps a synced journal in another."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._version = 1
        self._journal: set[str] = set()

    def import_image(self) -> None:
        archive = self._driver.report.directory / "image.tar"
        with tarfile.open(archive, "w", dereference=True) as tar:
            for path in ("bin/busybox", f"{self._driver.name}/sleep"):
                tar.add(shutil.which("busybox") or "busybox", path)
        self._driver.orch("image", "import", str(archive), "idle:1")
        archive.unlink()

    def _service(self, name: str, version: int, deploy: dict[str, object]) -> dict[str, object]:
        slot = "{{.Node.Hostname}}" if name == "each" else "{{.Task.Slot}}"
        update = {"parallelism": 2, "monitor": "1s", "failure_action": "continue"}
        return {
            "image": "idle:1",
            "command": [f"/{self._driver.name}/sleep", "9999999"],
            "init": False,
            "environment": {"IDENTITY": " ".join((name, slot, "{{.Node.Hostname}} {{.Task.ID}}", str(version)))},
            "stop_grace_period": "4s",
            "deploy": {"update_config": update, "restart_policy": {"delay": "3s"}} | deploy,
            "x-orch": {"disconnect_grace": "24h" if name == "db" else "0s"},
        }

    def _stack_file(self) -> str:
        on_manager: dict[str, object] = {"replicas": 1, "placement": {"constraints": ["node.role==manager"]}}
        services = {
            "web": self._service("web", self._version, {"replicas": 4}),
            "each": self._service("each", self._version, {"mode": "global"}),
            "one": self._service("one", self._version, on_manager) | {"volumes": ["scratch:/data"]},
            "db": self._service("db", 0, on_manager) | {"volumes": ["journal:/data"]},
        }
        path = self._driver.report.directory / "stack.yml"
        path.write_text(json.dumps({"name": "app", "services": services, "volumes": {"scratch": {}, "journal": {}}}))
        return str(path)

    def deploy(self) -> None:
        self._driver.retry("deploy", "--detach", self._stack_file())

    def change(self, how: str, via: str, rng: random.Random) -> None:
        """Changes the stack during a fault. Commands may fail; `deploy` settles the outcome afterwards."""
        commands: list[tuple[str, ...]] = []
        if how == "scale":
            commands = [("service", "scale", "--detach", f"app_one={n}", f"app_web={1 + 3 * n}") for n in (0, 1)]
        elif how == "crash":
            for program in sorted(programs(self._driver))[rng.randrange(5) :: 5]:
                with suppress(ProcessLookupError):
                    os.kill(int(program.pid), signal.SIGKILL)
        else:
            self._version += 1
            commands = [("deploy", "--detach", self._stack_file())]
            if how == "rollback":
                commands.append(("service", "rollback", "--detach", "app_web"))
            if how == "redeploy":
                commands.insert(0, ("service", "rm", "--detach", "app_one", "app_each"))
        for command in commands:
            with suppress(CommandError):
                self._driver.orch(*command, via=via, timeout_s=20)
                self._driver.report.counts[f"accepted commands: {how}"] += 1

    def differences(self) -> object:
        """Returns how the running processes differ from the stack file, or from the tasks that orch lists."""
        version = str(self._version)
        expected = Counter({("web", version): 4, ("each", version): len(NODES), ("one", version): 1, ("db", "0"): 1})
        running = programs(self._driver)
        found = Counter((item.service, item.version) for item in running)
        if found != expected:
            return {"missing": list((expected - found).items()), "surplus": list((found - expected).items())}
        listed = {
            row["ID"] for row in self._driver.rows("ps", "--no-trunc") if row["CurrentState"].startswith("Running")
        }
        return sorted(listed ^ {item.task for item in running})

    def check_journal(self, entry: str) -> None:
        """Appends a synced entry to the volume of ``db``, and checks that the earlier ones are there."""
        script = f"echo {entry} >>/data/log && busybox sync /data/log /data && busybox cat /data/log"
        found = set(self._driver.orch("exec", "app_db", "/bin/busybox", "sh", "-c", script).split())
        if lost := self._journal - found:
            self._driver.report.violation("lost-volume-write", sorted(lost))
        self._journal = found
