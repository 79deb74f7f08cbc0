"""What the tests of standbys, failovers and leases share.

No test can wait for periods of a minute, and orch has no setting that shortens them. So `standby_playground` runs its
nodes and commands from a Python environment of its own, which changes some defaults when the interpreter starts.
There, `standby: 2s` is valid. Pass further defaults by name: `standby_playground(..., STANDBY_RETRY_MS=500)`.
"""

from __future__ import annotations

import os
import sysconfig
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from cluster.shared_playgrounds import build_test_image, running_playground
from orch_proto.objects_pb2 import VolumeStandby
from orch_proto.types_pb2 import OBJECT_KIND_VOLUME_COPY

SHORT_DEFAULTS = {"STANDBY_MIN_PERIOD_MS": 1000, "STANDBY_RETRY_MS": 1000}


def install_with_defaults(home: Path, **defaults: int) -> Path:
    """Creates an environment in which this checkout has other defaults. Returns its `orch`."""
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
    folder: Path, busybox: str, *, managers: int = 1, workers: int = 2, **defaults: int
) -> Iterator[Playground]:
    """Runs a playground that accepts short periods, and has the image `test:1`."""
    playground = Playground(f"standby-{os.getpid()}", unique_subnet(5), folder, managers=managers, workers=workers)
    playground.program = install_with_defaults(folder / "python", **SHORT_DEFAULTS | defaults)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground
