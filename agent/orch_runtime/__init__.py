"""The container runtime, which runs a container from its plan (its fully resolved configuration).

`config` builds plans. The supervisor starts and monitors the containers, and the keeper (the container shim) is their
parent process.

Modules that the supervisor loads set ``TYPE_CHECKING = False`` instead of importing `typing`. That import takes 8 ms
and adds 0.8 MiB to the 4.4 MiB of private memory that is forked for every container.
"""

import sys

if sys.platform != "linux":
    sys.exit("orch-runtime: containers need Linux; on this system, use orch with a remote cluster")
