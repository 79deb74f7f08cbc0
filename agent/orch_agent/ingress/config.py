"""Generates HAProxy's configuration files.

The configuration does not depend on the routes. Routes are stored in maps, and their tasks are servers that the agent
adds at run time, so changing a route normally needs no reload.
"""

import os
import zlib
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

from orch_agent.ingress import access_checks, counters, error_pages, front_rules, route_entry, sticky, web_checks
from orch_agent.ingress.desired import ServerKey, address_pattern
from orch_agent.ingress.launcher import BACKENDS_DIRECTORY, CONFIG_FILE, SUCCESSOR_SOCKET
from orch_agent.ingress.maps import DRAINING, HOSTS_MAP, QUEUE_MAP, ROUTES_MAP, SETTINGS_MAP, STOPPED, TRUSTED_MAP
from orch_model.usage import RESPONSE_BOUNDS_MS
from orch_proto import defaults
from orch_proto.types_pb2 import Route

#: The stick table that counts the open WebSockets and event streams of each ``BACKEND/SERVER``.
STREAMS_TABLE: Final = "successor"
#: The stick table with a histogram of each backend's response times. HAProxy's own `rtime` is unsuitable: it is a
#: moving average over about 1,024 requests, which may span a second or a week.
TIMES_TABLE: Final = "times"
#: The stick table that counts the failed gRPC calls of each ``BACKEND/SERVER``. HAProxy's own counters miss them,
#: because their HTTP status is 200.
FAILED_CALLS_TABLE: Final = "failed_calls"
#: The gRPC status codes that count as server errors: UNKNOWN, INTERNAL, UNAVAILABLE and DATA_LOSS. A client can cause
#: the other codes, just as it can cause an HTTP status below 500.
_GRPC_FAULTS: Final = "2 13 14 15"
#: The name of the backend, and of a server in each backend, through which an old HAProxy process forwards requests to
#: its successor: the new process that took over in a reload.
SUCCESSOR: Final = "successor"
CERTIFICATE_LIST: Final = "certificates.list"
#: The ring buffer in HAProxy from which the agent reads log lines. A datagram socket would drop lines after a burst of
#: ten.
LOG_RING: Final = "events"
#: The connection pool options of each server. Servers that are added at run time get no defaults, and would otherwise
#: never reuse a connection. HAProxy must close an idle connection before the task does, often after 2 s, or a request
#: that is just being sent is lost.
_POOL_OPTIONS: Final = "pool-max-conn -1 pool-purge-delay 150ms"
#: The options of a server that speaks HTTP/2 without TLS. WebSockets still use HTTP/1.1, because few servers support
#: them over HTTP/2 (RFC 8441).
_H2C_OPTIONS: Final = "proto h2 ws h1"
#: The fields of a line of the access log, with HAProxy's expression for each. "-" stands for a missing value. Only the
#: path, which comes last, is free text.
ACCESS_FIELDS: Final = {
    "client": "%[var(txn.client)]",
    "backend": "%b",
    "server": "%s",
    "status": "%ST",
    "bytes": "%B",
    "duration_ms": "%Ta",
    "method": "%HM",
    "host": "%[var(txn.host)]",
    "path": "%[var(txn.path)]",
}
#: The ``description`` that an HAProxy process reports while it runs with the `preparing_config`.
PREPARING: Final = "preparing"
_LISTENERS: Final = f"""\
bind "$HTTP_SOCKETS"
  bind "$HTTPS_SOCKETS" ssl crt-list {CERTIFICATE_LIST} strict-sni alpn h2,http/1.1
  bind "$SUCCESSOR_SOCKET" accept-proxy"""
_MAX_THREADS: Final = 8
_TO_SUCCESSOR: Final = f'"unix@$DIRECTORY/{SUCCESSOR_SOCKET}" send-proxy-v2 pool-max-conn 0'
_SUCCESSOR_SERVER: Final = f"server {SUCCESSOR} {_TO_SUCCESSOR}"
_IS_GRPC: Final = "{ req.hdr(content-type) -m beg application/grpc }"
#: The most trusted proxies in a chain that are followed in X-Forwarded-For.
_HOPS: Final = 4
#: The rules that find the client's address by reading X-Forwarded-For from the right, past the trusted proxies. An
#: entry that is not an address makes the client 0.0.0.0. Neither alternative is safe: the client itself may have
#: written the entry before it, and the proxy's address may be on an allowlist.
_FORWARDED: Final = "".join(
    f"  http-request set-var(txn.client) req.hdr_ip(x-forwarded-for,-{hop}) if from_proxy trusted "
    f"{{ req.hdr(x-forwarded-for,-{hop}) -m found }} {{ ipv4(0.0.0.0),set-var(txn.client) -m found }}\n"
    for hop in range(1, _HOPS + 1)
)
#: The endings of forgeable header names that may follow any prefix. They share one match of the prefix, which is the
#: slow part of `FORGEABLE_HEADERS`.
_FORGEABLE_ENDINGS: Final = (
    "forwarded.*",
    "(client|real|true|source|connecting|connection|original|originating|remote|user|socket)-?ip(v[46])?",
    "(client|real|remote)-(ip-)?(addr|address)",
)
#: Matches the headers from which frameworks take the client's address, scheme or host, and which the proxy therefore
#: removes. "Proxy" is included because CGI turns it into HTTP_PROXY. Any punctuation matches in place of "-", because
#: many frameworks do not distinguish them.
FORGEABLE_HEADERS: Final = "|".join(
    pattern.replace("-", "[^a-z0-9]")
    for pattern in (
        f"(.*-)?({'|'.join(_FORGEABLE_ENDINGS)})",
        "x-(forward|original)-(for|proto)|(x-)?coming-from|(x-)?remote-host",
        "x-proxyuser-ip|x-envoy-(external-address|internal)|cf-(pseudo-ipv4|visitor)|cloudfront-viewer-address",
        "x-(url-)?scheme|front-end-https|x-arr-ssl|x-(original-)?host",
        "proxy",
    )
)
#: The headers from which applications behind a CDN take the client's address. If a trusted proxy sends such a header,
#: its value is replaced with the address that orch has checked.
_CDN_HEADERS: Final = ("True-Client-IP", "CF-Connecting-IP", "Fastly-Client-IP")
_REMOVE_FORGEABLE: Final = "\n  ".join(
    (
        *(
            f"http-request set-var(txn.cdn{number}) bool(1) if from_proxy {{ req.hdr({name}) -m found }}"
            for number, name in enumerate(_CDN_HEADERS)
        ),
        f"http-request del-header '^({FORGEABLE_HEADERS})$' -m reg",
        *(
            f"http-request add-header {name} %[var(txn.client)] if {{ var(txn.cdn{number}) -m found }}"
            for number, name in enumerate(_CDN_HEADERS)
        ),
    )
)
#: The rules that count a response in its bucket of the response time histogram. "allow" skips the remaining rules, so
#: the fastest responses evaluate the fewest.
_COUNT_TIME: Final = "\n  ".join(
    f"http-response {action} if {{ var(txn.elapsed) -m int le {bound_ms} }}"
    for bucket, bound_ms in enumerate(RESPONSE_BOUNDS_MS[:-1])
    for action in (f"sc-inc-gpc({bucket},2)", "allow")
)
#: The copy of access_checks.lua that HAProxy loads. It keeps the name that it has on existing nodes.
ACCESS_SCRIPT_FILE: Final = "guards.lua"
#: The file of the Lua script that queues requests. Like the other files on a node, it keeps its older name.
QUEUE_SCRIPT_FILE: Final = "hold.lua"
_WEB_SCRIPT_FILE: Final = "web_rules.lua"
#: The room in HAProxy's buffers for the headers that rules add, including a route's `headers` and their overhead. The
#: rest of a buffer limits the headers that clients and tasks may send.
_REWRITE_BYTES: Final = 1280 + defaults.ROUTE_HEADERS_BYTES
_BUFFER_BYTES: Final = 31 * 1024 + _REWRITE_BYTES
_LOOPBACK: Final = ("127.0.0.0/8", "::1")
#: The private address ranges: RFC 1918, RFC 6598 (which VPNs use), RFC 4193 and link-local addresses.
_PRIVATE: Final = (
    "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7", "169.254.0.0/16", "fe80::/10",
)  # fmt: skip

# The Lua action that queues a request until its backend has a server. It logs at the level "debug", because messages at
# other levels also go to stderr. Queued requests are released 10 ms apart, because a burst would overflow a task's
# small listen backlog.
_QUEUE_SCRIPT: Final = """\
local woken, turns, queued = {}, {}, Map.new("QUEUE_MAP", Map._str)
core.register_action("queue_request", {"http-req"}, function(txn)
  local route = txn:get_var("txn.route")
  local backend, service = route:match(FIELD.backend), route:match(FIELD.service_id)
  local deadline = txn.f:date(0, "ms") + QUEUE_TIMEOUT_MS
  while queued:lookup(backend) and txn.f:date(0, "ms") < deadline and txn.sf:stopping() == "0" do
    if queued:lookup(backend) == "STOPPED" then return end
    if woken[backend] ~= core.now().sec then
      woken[backend] = core.now().sec
      core.log(core.debug, "wake " .. service)
    end
    turns[backend] = nil
    core.msleep(25)
    if not queued:lookup(backend) then
      local now = txn.f:date(0, "ms")
      turns[backend] = math.max(turns[backend] or 0, now - 10) + 10
      core.msleep((turns[backend] - now) % 3000 + 1) -- HAProxy 3.0 hangs on 0
    end
  end
end)
""".replace("QUEUE_MAP", QUEUE_MAP).replace("STOPPED", STOPPED)

# The main configuration. Every request evaluates the first test of each condition, so the test that is cheap and rarely
# true comes first.
_MAIN: Final = rf"""
global
  fd-hard-limit 50000
  hard-stop-after 1h
  tune.bufsize {_BUFFER_BYTES}
  tune.maxrewrite {_REWRITE_BYTES}
  tune.http.maxhdr 256
  stats socket "$RUNTIME_SOCKET" level admin
  stats timeout 1h
  default-path origin "$DIRECTORY"
  lua-load-per-thread "$DIRECTORY/{QUEUE_SCRIPT_FILE}"
  lua-load-per-thread "$DIRECTORY/{ACCESS_SCRIPT_FILE}"
  lua-load-per-thread "$DIRECTORY/{_WEB_SCRIPT_FILE}"
  log ring@{LOG_RING} local0
  ssl-default-bind-options ssl-min-ver TLSv1.2

ring {LOG_RING}
  format raw
  maxlen 4096
  size 1048576

defaults clients
  mode http
  timeout client 2m
  timeout client-fin 30s
  timeout http-request 30s
  timeout http-keep-alive 2m
  option idle-close-on-response
  # HAProxy 2.6 needs this option in both the frontend and the backend to notice that a client has disconnected while a
  # task is sending nothing.
  option abortonclose

frontend web from clients
  {_LISTENERS}
  log ring@{LOG_RING} len 4096 local0 notice
  log-format "access {" ".join(ACCESS_FIELDS.values())}"
  acl trusted var(txn.client),map_ip({TRUSTED_MAP}) -m found
  acl from_proxy var(txn.from_proxy) -m found
CLIENT_ACLS
  acl challenge var(txn.path) -m reg ^/[.]well-known/acme-challenge/[-_A-Za-z0-9]{{22,128}}$

  # Counts each client's connections and open requests.
  stick-table type ipv6 size 100k expire 10s store conn_cur
  tcp-request connection track-sc0 src,ipmask(32,64) unless {{ src,map_ip({TRUSTED_MAP}) -m found }}
  tcp-request connection reject if {{ sc0_conn_cur gt CONNECTION_LIMIT }}
  {front_rules.PROXY_PROTOCOL}

  # After a reload, the old process's routes can no longer be updated, so it forwards its clients' requests to the new
  # process.
  http-request set-log-level silent
  http-request allow if {{ stopping }}
  {access_checks.ROUTE_QUESTION}
  {front_rules.READINESS}

  http-request set-log-level notice if {{ str(access_log),map({SETTINGS_MAP}) -m found }}
  http-request set-var(txn.client) src
  http-request set-var(txn.from_proxy) bool(1) if trusted
  # Rejects a load balancer's connection that was opened before the PROXY protocol was turned on. The connection would
  # count as a trusted HTTP proxy's, so its client could forge any header.
  http-request reject \
if {{ var(txn.from_proxy) -m found }} !balanced {{ src,map_ip({TRUSTED_MAP}) -m str {front_rules.BALANCER} }}
  http-request set-var(txn.proto) str(http)
  http-request set-var(txn.proto) str(https) if {{ dst_port "$HTTPS_PORT" {front_rules.BALANCED_HTTPS_PORT} }}
  http-request set-var(txn.proto) req.hdr(x-forwarded-proto,-1),lower \
if from_proxy {{ req.hdr(x-forwarded-proto,-1) -i http https }}
  # Rejects quotes in X-Forwarded-For. After a quote from the client, HAProxy would miss the comma before the address
  # that a trusted proxy has appended.
  http-request deny deny_status 400 if from_proxy {{ req.fhdr(x-forwarded-for) -m sub '"' }}
  http-request replace-value x-forwarded-for '^\[(.*)\](:[0-9]+)?$' '\1' if from_proxy
  http-request replace-value x-forwarded-for '^::ffff:([0-9]+[.].*)' '\1' if from_proxy
{_FORWARDED}
  http-request track-sc1 var(txn.client),ipmask(32,64) unless from_proxy trusted
  http-request return status 429 content-type text/plain string "too many open requests\n" \
if {{ sc1_conn_cur gt CONNECTION_LIMIT }}
  http-request return status 400 content-type text/plain string "invalid host\n" \
unless {{ req.fhdr(host) -m reg ^[-.A-Za-z0-9]+(:[0-9]+)?$ }}
  # Rejects requests in which a task could see a different host from the host that is checked here: CONNECT tunnels, and
  # URLs such as "https://a?@b/", whose host some servers take to be b.
  http-request deny deny_status 400 \
if METH_CONNECT || !{{ url -m beg / }} !{{ url -i -m reg '^([*]$|https?://[-.:a-z0-9]+(/|$))' }}
  http-request set-var(txn.host) req.fhdr(host),field(1,:),lower,rtrim(.)
  http-request set-var(txn.path) path

  # Restricts who may use names in .localhost and .internal. Public DNS does not resolve them, but any client can send
  # them in a Host header.
  http-request set-var(txn.zone) var(txn.host),field(-1,.) if {{ var(txn.host) -m end localhost internal }}
  acl for_localhost var(txn.zone) -m str localhost
  http-request return status 403 content-type text/plain \
string "names in .localhost answer only the node itself; use another name, or set orchd's --local-clients\n" \
if for_localhost !local_source || for_localhost !local_client || for_localhost balanced
  http-request return status 403 content-type text/plain \
string "names in .internal answer only private addresses; use another name, or set orchd's --local-clients\n" \
if {{ var(txn.zone) -m str internal }} !local_client !private_client

  http-request set-var(txn.key) var(txn.host)
  http-request set-var(txn.key) var(txn.host),regsub(^[^.]+,*) unless {{ var(txn.host),map({HOSTS_MAP}) -m found }}
  http-request set-var(txn.route) var(txn.key),concat(,txn.path,/),map_beg({ROUTES_MAP})
  http-request set-var(txn.thumbprint) str(thumbprint),map({SETTINGS_MAP}) \
if challenge !{{ {route_entry.field("has_own_certificate")} -m str True }}
  http-request return status 200 content-type text/plain lf-string "%[path,field(4,/)].%[var(txn.thumbprint)]" \
if {{ var(txn.thumbprint) -m found }}
  http-request return status 404 content-type text/plain string "no route for this host and path\n" \
unless {{ var(txn.route) -m found }}
  {access_checks.CHECK}
  use_backend %[{route_entry.field("backend")}] if {{ var(txn.route) -m found }}
  default_backend successor
  # With http-after-response, the HSTS header is also added to responses that the proxy generates itself.
  http-after-response set-header Strict-Transport-Security %[{route_entry.field("hsts")}] \
if {{ {route_entry.has("hsts")} }} {{ var(txn.proto) -m str https }}
  {access_checks.ADD_FORWARD_AUTH_COOKIES}

# These frontends exist only for their stick tables. They are not backends, because an agent would mistake an additional
# backend for a route's backend.
frontend {TIMES_TABLE} from clients
  stick-table type string len 16 size 100k store gpc({len(RESPONSE_BOUNDS_MS)})
frontend {FAILED_CALLS_TABLE} from clients
  stick-table type string len 128 size 50k store conn_cnt
{counters.TABLES}

defaults relay
  mode http
  option http-no-delay
  timeout connect 5s
  timeout server 1h

backend successor from relay
  {_SUCCESSOR_SERVER}
  # gRPC calls are forwarded over HTTP/2, because HTTP/1.1 cannot carry a gRPC response that has only a status.
  server grpc {_TO_SUCCESSOR} proto h2 weight 0
  use-server grpc if {_IS_GRPC}
  # This table counts each server's open WebSockets and event streams. It is unrelated to this backend, and is declared
  # here only because each section can have just one stick table.
  stick-table type string len 128 size 50k expire 1m store conn_cur

# Redirects and queueing happen in the route's backend, so that the backend's statistics include those requests.
defaults route
  mode http
  balance roundrobin
  http-reuse safe
  # Without this option, HAProxy 3.0 lets each part of a stream to an HTTP/1.1 client wait 200 ms for more.
  option http-no-delay
  option abortonclose
  retries 3
  option redispatch 1
  # Drops request trailers, because some servers merge them into the headers, and no rule can remove a forged header
  # from them.
.if version_atleast(3.2)
  option http-drop-request-trailers
.endif
  timeout connect 2s
  timeout server 1h
  timeout tunnel 1h
  option srvtcpka
  srvtcpka-idle 15s
  srvtcpka-intvl 5s
  srvtcpka-cnt 3
  http-error {error_pages.DOWN}
  acl from_proxy var(txn.from_proxy) -m found
  acl redirects {route_entry.has("redirect")}
  acl strips {route_entry.has("prefix_to_strip")}
  acl is_plain var(txn.proto) -m str http
  # Redirects HTTP to HTTPS. A route that redirects to another host skips this step unless it has HSTS, which a browser
  # accepts only from the host itself, over HTTPS.
  http-request redirect prefix https://%[var(txn.host)] code 308 \
if is_plain !redirects || is_plain {{ {route_entry.has("hsts")} }}
  http-request set-var(txn.started) date(0,ms)
  http-request set-var(txn.queued) be_name,map({QUEUE_MAP}) if !redirects
  http-request deny deny_status 503 if {{ var(txn.queued) -m found }} {{ be_conn gt CONNECTION_LIMIT }}
  http-request lua.queue_request if {{ var(txn.queued) -m str {DRAINING} }}
  http-request lua.queue_request if {{ var(txn.queued) -m found }}
  {access_checks.AFTER_QUEUE}
  # Extends the client timeout for gRPC. A stream's request stays open, and newer versions of HAProxy would time it out
  # as a stalled upload.
  # The rule is in the backend because it would have no effect in the frontend.
.if version_atleast(2.9)
  http-request set-timeout client 1h if {_IS_GRPC}
.endif
  http-request set-var(txn.is_passed_on) bool(1) if {{ stopping }}
  # Marks a request that the old process forwards to the new process after a reload. Its forged headers are still
  # removed below, because HAProxy tries a task instead if the new process accepts no connection.
  acl passed_on var(txn.is_passed_on) -m found
  http-request return {error_pages.MAINTENANCE} \
if {{ var(txn.queued) -m found }} {{ be_name,map({QUEUE_MAP}) -m str {STOPPED} }} !passed_on
  http-request set-path "%[{route_entry.field("prefix_to_strip")},concat(:,txn.path),regsub('^([^:]*):\\1/?',/)]" \
if strips !passed_on
  http-request redirect prefix https://%[{route_entry.field("redirect")}] code 308 if redirects !passed_on
  {sticky.ON_REQUEST} if !passed_on
  {access_checks.TO_TASK}
  {_REMOVE_FORGEABLE}
  # Removes "Connection" if it names an X- header, which a proxy in the task would then drop. Removes "Upgrade" if it
  # asks for a tunnel, such as to HTTP/2, whose requests would bypass these rules.
  # Both rules match substrings, because servers, unlike HAProxy, also split these headers at commas within quotes.
  http-request del-header Connection if {{ req.fhdr(connection) -i -m sub x- }}
  http-request del-header Upgrade if {{ req.fhdr(upgrade) -i -m sub h2 http/ tls/ }}
  # Formatting an address as text is slow, so X-Forwarded-For reuses the text of X-Real-IP.
  http-request add-header X-Real-IP %[var(txn.client),lower,set-var(req.client)]
  http-request add-header X-Forwarded-For %[var(req.client)]
  http-request add-header X-Forwarded-Proto https
  http-request add-header X-Forwarded-Host %[req.fhdr(host)]
  http-request add-header X-Forwarded-Port %[req.fhdr(host),concat(:443),field(2,:)]
  http-request add-header X-Forwarded-Prefix %[{route_entry.field("prefix_to_strip")}] if strips
  {sticky.ON_RESPONSE}
  # Counts open WebSockets and event streams, which draining does not wait for because their clients reconnect
  # automatically. An event stream in response to a POST is not counted: it is finite, and could not be resumed.
  http-response set-var-fmt(txn.stream) %b/%s \
if {{ status 101 }} || METH_GET {{ res.hdr(content-type) -i -m beg text/event-stream }}
  http-response track-sc2 var(txn.stream) table {STREAMS_TABLE} if {{ var(txn.stream) -m found }}
  # Counts failed gRPC calls. No rule can read the status in the trailers, but a call that fails before its first
  # message has its status in the headers.
  http-response track-sc2 be_name,concat(/,res.server) table {FAILED_CALLS_TABLE} \
if METH_POST {{ res.hdr_val(grpc-status) {_GRPC_FAULTS} }} {{ status 200 }} {{ srv_name,set-var(res.server) -m found }}
  # Adds each response, except for streams, to the histogram of the time until the headers arrived. These rules must
  # come last, because "allow" skips all later rules.
  http-response allow if {{ var(txn.stream) -m found }}
  http-response track-sc2 be_name table {TIMES_TABLE}
  http-response set-var(txn.elapsed) date(0,ms),sub(txn.started)
  {_COUNT_TIME}
  http-response sc-inc-gpc({len(RESPONSE_BOUNDS_MS) - 1},2)
""".replace("\\\n", "")


def _address_acl(name: str, sample: str, subnets: Iterable[str]) -> list[str]:
    return [f"  acl {name} {sample} -m ip {address_pattern(subnet)}" for subnet in subnets]


def fixed_files(queue_timeout_ms: int, connection_limit: int, local_clients: Iterable[str]) -> dict[str, str]:
    """Returns the content of HAProxy's files that do not depend on the routes, by file name.

    These are the main configuration, the Lua scripts and the error pages. The configuration's ``description`` is a
    checksum of them, from which the agent can tell whether a running HAProxy is outdated.

    Args:
        queue_timeout_ms: how long a request may wait for its service to have a task.
        connection_limit: the limit on one client's connections and open requests, and on one route's queued requests.
        local_clients: the subnets that may use host names in .localhost and .internal, as the node itself can.
    """
    queue_script = route_entry.LUA_FIELDS + _QUEUE_SCRIPT.replace("QUEUE_TIMEOUT_MS", str(queue_timeout_ms))
    access_script = access_checks.script(queue_timeout_ms)
    web_script = web_checks.script()
    main = _MAIN.replace("CONNECTION_LIMIT", str(connection_limit))
    local = (*_LOOPBACK, *local_clients)
    acls = _address_acl("local_source", "src", local) + _address_acl("local_client", "var(txn.client)", local)
    acls += _address_acl("private_client", "var(txn.client)", _PRIVATE)
    main = main.replace("CLIENT_ACLS", "\n".join(acls))
    threads = min(len(os.sched_getaffinity(0)), _MAX_THREADS)
    texts = (queue_script, access_script, web_script, main, web_checks.COMPRESS, *error_pages.FILES.values())
    checksum = zlib.crc32("".join(texts).encode())
    return {
        **error_pages.FILES,
        QUEUE_SCRIPT_FILE: queue_script,
        ACCESS_SCRIPT_FILE: access_script,
        _WEB_SCRIPT_FILE: web_script,
        CONFIG_FILE: f"global\n  description {checksum}\n  nbthread {threads}\n{main}",
        # This file is read last, so errors in the other files are still printed.
        f"{BACKENDS_DIRECTORY}/quiet.cfg": "global\n  quiet\n",
    }


def preparing_config(text: str) -> str:
    """Returns a variant of the main configuration `text` with which HAProxy accepts no clients yet.

    HAProxy first starts with this variant, because it has no routes or certificates and cannot start with a paused
    frontend. Clients wait in the listen backlog of the ports until HAProxy reloads with the normal configuration.
    """
    # HAProxy accepts certificates only for a list that some listener uses.
    private = f'bind "$SUCCESSOR_SOCKET" ssl crt-list {CERTIFICATE_LIST} strict-sni'
    return f"{text.replace(_LISTENERS, private)}\nglobal\n  description {PREPARING}\n"


def server_options(server: ServerKey) -> str:
    """Returns the options that follow a server's address in a backend's file or an ``add server`` command."""
    return f"{_POOL_OPTIONS} {_H2C_OPTIONS}" if server.is_h2c else _POOL_OPTIONS


class BackendKind(StrEnum):
    """The kinds of backend for routes. A backend's name is the value of its kind, followed by a number.

    HAProxy cannot turn a backend's compression on or off while it runs, so routes with `compress` have their own kind.
    """

    PLAIN = "b"
    COMPRESSING = "z"

    @classmethod
    def of_backend(cls, name: str) -> BackendKind:
        """Returns the kind of the backend with this name."""
        return cls(name[0])

    @classmethod
    def for_route(cls, route: Route) -> BackendKind:
        """Returns the kind of backend that a route needs."""
        return cls.COMPRESSING if route.compress else cls.PLAIN


def backend_file(backend: str, servers: Iterable[tuple[ServerKey, str, int]] = ()) -> tuple[str, str]:
    """Returns the file name and content of a backend's configuration, given each server's key, address and weight."""
    compression = web_checks.COMPRESS if BackendKind.of_backend(backend) is BackendKind.COMPRESSING else ""
    return f"{BACKENDS_DIRECTORY}/{backend}.cfg", (
        f"backend {backend} from route\n{compression}  {_SUCCESSOR_SERVER} weight 0\n"
        f"  use-server {SUCCESSOR} if {{ var(txn.is_passed_on) -m found }}\n"
        f"  {sticky.USE_SERVER}\n"
        + "".join(
            f"  server {key.name} {address} weight {weight} {server_options(key)}\n" for key, address, weight in servers
        )
    )


def lines_text(entries: Mapping[str, str]) -> str:
    """Formats entries as ``KEY VALUE`` lines, the file format of HAProxy's maps and of its certificate list."""
    return "".join(f"{key} {value}\n" for key, value in entries.items())
