"""The parts of HAProxy's configuration that support external load balancers in front of a node.

They implement the PROXY protocol and the readiness endpoint. See docs/decisions/0105-balancers.md.
"""

from ipaddress import IPv4Address
from typing import Final

from orch_agent.ingress.error_pages import TEXT
from orch_agent.ingress.maps import SETTINGS_MAP, TRUSTED_MAP
from orch_network.limits import UPLINK_POOL

#: The values in the map of trusted proxies: an HTTP proxy, a load balancer that sends a PROXY header, and the tasks of
#: a trusted network.
HTTP_PROXY, BALANCER, NETWORK = "on", "balancer", "network"
#: The key in the settings map whose presence makes the readiness check succeed.
READY: Final = "ready"
READY_PATH: Final = "/.well-known/orch/ready"
#: The HAProxy variable with the time of the last successful readiness check, in Unix seconds.
CHECKED_VARIABLE: Final = "proc.checked"
#: Pseudo-ports that record whether a connection with a PROXY header arrived on the HTTP or the HTTPS listener. They
#: replace the header's destination port, which is the load balancer's. Unlike a variable, the port survives when an old
#: process forwards a request to its successor after a reload.
BALANCED_HTTP_PORT, BALANCED_HTTPS_PORT = 1, 2

#: The rules that read the PROXY header of a load balancer. They run once for each connection.
PROXY_PROTOCOL: Final = f"""\
acl sends_header var(sess.peer) -m str {BALANCER}
  acl balanced dst_port {BALANCED_HTTP_PORT} {BALANCED_HTTPS_PORT}
  tcp-request connection set-var(sess.peer) src,map_ip({TRUSTED_MAP})
  tcp-request connection expect-proxy layer4 if sends_header
  tcp-request session accept unless sends_header
  tcp-request session set-dst-port ssl_fc,iif({BALANCED_HTTPS_PORT},{BALANCED_HTTP_PORT})
  # Converts IPv4-mapped addresses, which a load balancer with a dual-stack socket reports, to IPv4. Otherwise all IPv4
  # clients would fall into one /64 and share one connection limit.
  tcp-request session set-src src,regsub(^::ffff:,) if {{ src -m reg ^::ffff:[0-9]+[.] }}
  # Sets an IPv4 destination. With an IPv6 destination, the PROXY header that is sent to the new process after a reload
  # would contain the IPv4-mapped source address again.
  tcp-request session set-dst ipv4(0.0.0.0)
  # Keeps a reported client address from passing for a trusted network's router: on another node, that address belongs
  # to a different network. The replacement is the uplink pool's first address, which no router has.
  tcp-request session set-src ipv4({IPv4Address(UPLINK_POOL)}) if {{ src,map_ip({TRUSTED_MAP}) -m str {NETWORK} }}
  tcp-request session track-sc0 src,ipmask(32,64) unless {{ src,map_ip({TRUSTED_MAP}) -m found }}
  tcp-request session reject if {{ sc0_conn_cur gt CONNECTION_LIMIT }}"""

#: The rules that answer a readiness check, and record the time of a successful check.
READINESS: Final = rf"""http-request return status 200 {TEXT} "ready\n" if {{ path {READY_PATH} }} \
{{ str({READY}),map({SETTINGS_MAP}) -m found }} {{ date,set-var({CHECKED_VARIABLE}) -m found }}
  http-request return status 503 {TEXT} "not ready\n" if {{ path {READY_PATH} }}"""
