"""What the tests of standbys, failovers and leases share.

No test can wait for periods of a minute, and orch has no setting that shortens them. So `standby_playground` runs its
nodes and commands from a Python environment of its own, which changes some defaults when the interpreter starts.
There, `standby: 2s` is valid. Pass further defaults by name: `standby_playground(..., STANDBY_RETRY_MS=500)`.
"""

import atexit
import os
import shutil
import sysconfig
import tempfile
import time
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orch_proto import control_pb2
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

SHORT_DEFAULTS = {"STANDBY_MIN_PERIOD_MS": 1000, "STANDBY_RETRY_MS": 1000}


def install_with_defaults(**defaults: int) -> Path:
    """Creates an environment in which this checkout has other defaults. Returns its `orch`.

    The environment is outside pytest's private directories. Otherwise, the managers would have to run as root.
    """
    home = Path(tempfile.mkdtemp(prefix="orch-defaults-"))
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    home.chmod(0o755)
    venv.create(home, symlinks=True)
    for name in ("orch", "orchd"):
        script = home / "bin" / name
        script.write_text(f"#!{home}/bin/python\n{ORCH.with_name(name).read_text()}")
        script.chmod(0o755)
    lines = [
        f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})",
        f"import orch_proto.defaults; vars(orch_proto.defaults).update({defaults!r})",
    ]
    (next(home.glob("lib/*/site-packages")) / "orch.pth").write_text("\n".join(lines))
    return home / "bin/orch"


@contextmanager
def standby_playground(
    folder: Path, busybox: str, *options: str, managers: int = 1, workers: int = 2, **defaults: int
) -> Iterator[Playground]:
    """Runs a playground that accepts short periods, and has the image `test:1`. `options` are those of `up`."""
    playground = Playground(f"standby-{os.getpid()}", unique_subnet(5), folder, managers=managers, workers=workers)
    playground.program = install_with_defaults(**SHORT_DEFAULTS | defaults)
    with running_playground(playground, *options):
        build_test_image(playground, Path(busybox))
        yield playground


def standby_of(playground: Playground, volume: str) -> tuple[str, int]:
    """Returns the host name of a volume's standby and the Unix time of its data in milliseconds, or ("", 0)."""
    request = control_pb2.CallNodesRequest(call={"volume_list": {"name": volume}})
    responses = playground._call_any(lambda stub: stub.CallNodes(request, timeout=20)).answers
    copies = (copy for response in responses for copy in response.result.volume_list.volumes)
    return next(((copy.standby_node, copy.standby_unix_ms) for copy in copies if copy.standby_node), ("", 0))


def wait_for_standby(playground: Playground, volume: str, limit_s: float = 60.0) -> str:
    """Waits until a volume's standby has all that was written before this call, and returns its host name."""
    now_ms = time.time() * 1000

    def find() -> str:
        node, taken_ms = standby_of(playground, volume)
        return node if taken_ms > now_ms else ""

    return wait_for(find, f"a new standby of {volume}", limit_s)


def snapshots_on(playground: Playground, node: int | str, volume: str) -> list[Path]:
    """Returns the directories of a volume's snapshots on a node, oldest first."""
    return sorted((playground.node_layout(node).state_dir / "volumes/.pool/snapshots" / volume).glob("*"))
