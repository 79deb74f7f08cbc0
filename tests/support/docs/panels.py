"""Runs the query of a dashboard's panel as Grafana would: from its container, at its provisioned data source.

The arguments are the panel's title and Grafana's service. Standard input is the dashboard.
"""

import json
import subprocess
import sys
from urllib.parse import quote

_QUERY = 'wget -qO- "$(sed -n "s/^ *url: //p" /etc/grafana/provisioning/datasources/*)/api/v1/query?query=$0"'

if __name__ == "__main__":
    title, service = sys.argv[1:]
    (panel,) = (panel for panel in json.load(sys.stdin)["panels"] if panel["title"] == title)
    expression = panel["targets"][0]["expr"].replace("$__rate_interval", "1m")
    sys.exit(subprocess.call(["orch", "exec", service, "sh", "-c", _QUERY, quote(expression)]))
