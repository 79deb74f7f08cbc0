"""Services reach each other and themselves by name before they are healthy, as they do under Docker Compose."""

import pytest

from support.cluster.playground_driver import Playground

# `a` and `b` need each other. `own` binds to the address of its name, and expects its own release there.
STACK = """\
x-server: &server
  image: test:1
  command: [sh, -c, 'touch /release; exec httpd -f -h /']
  stop_signal: KILL
  x-orch: {stop_delay: 0s}
services:
  a:
    <<: *server
    healthcheck: {test: "timeout 2 wget -qO- b/release", start_period: 5m}
  b:
    <<: *server
    healthcheck: {test: "timeout 2 wget -qO- a/release", start_period: 5m}
  own:
    <<: *server
    command:
      - sh
      - -c
      - echo $$RELEASE > /release; exec httpd -f -h / -p $$(nslookup -type=a own. | sed -n 's/^Address. //p'):80
    environment: {RELEASE: "%s"}
    healthcheck: {test: "timeout 2 wget -qO- own/release | grep $$RELEASE", start_period: 5m}
    deploy: {update_config: {order: start-first}}
"""


@pytest.mark.slow
def test_health_checks_may_use_the_names_of_starting_services(trio: Playground) -> None:
    """The first deploy and an update both converge (moby#38066)."""
    try:
        trio.deploy("early", STACK % "first")
        trio.deploy("early", STACK % "second")
        assert trio.orch("exec", "early_own", "wget", "-qO-", "own/release").stdout == "second\n"
    finally:
        trio.orch("stack", "rm", "early")
