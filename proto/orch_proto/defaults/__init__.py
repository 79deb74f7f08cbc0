"""All of orch's defaults and limits, each with its value, unit and rationale.

Code uses these constants instead of literals. ``python tools/defaults_page.py`` generates
``docs/reference/defaults.md`` from the table. Defaults match Swarm's unless the rationale says otherwise.
"""

# ruff: noqa: F403 -- all settings share one namespace
# The order of the imports determines the order of the sections in the generated page.
# isort: off
from orch_proto.defaults.table import *
from orch_proto.defaults.services import *
from orch_proto.defaults.sizes import *
from orch_proto.defaults.networks import *
from orch_proto.defaults.ingress import *
from orch_proto.defaults.cluster import *
from orch_proto.defaults.security import *
from orch_proto.defaults.web import *
