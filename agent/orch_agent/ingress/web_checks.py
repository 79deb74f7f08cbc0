"""The parts of HAProxy's configuration that apply a route's `redirects`, `headers`, `compress` and `rate_limit`.

Requests are redirected and limited in the frontend, so a route's backend does not count them and they wake no service.
The Lua actions that these rules call are in web_rules.lua.
"""

from pathlib import Path
from typing import Final

from orch_agent.ingress import counters, route_entry
from orch_agent.ingress.error_pages import TEXT
from orch_agent.ingress.maps import WEB_RULES_MAP
from orch_model.ingress.rate_limits import PERIODS_S

_TABLE_CONDITIONS: Final = {
    counters.table(period_s): f"{{ var(req.period) -m int {period_s} }}" for period_s in PERIODS_S.values()
}
#: The frontend's rules that look up a request's web rules, and enforce its rate limit.
FIND_AND_LIMIT: Final = rf"""acl has_web_rules {route_entry.has("web_rules_id")}
  http-request set-var(req.is_challenge) bool(1) if has_web_rules challenge
  http-request lua.find_web_rules if has_web_rules
  acl is_limited var(req.counter) -m found
  {counters.increment(counters.key("req.counter"), "is_limited", _TABLE_CONDITIONS)}
  http-request return status 429 hdr Retry-After %[var(req.retry_after)] {TEXT} "too many requests\n" \
if is_limited {{ var(req.count),sub(req.allowed) gt 0 }}"""

#: The start of the rule that answers a request with its redirect. It goes wherever a request has passed the access
#: rules, so that strangers do not learn the targets.
REDIRECT: Final = "http-request lua.redirect if { var(req.redirect) -m found }"

#: The frontend's rules that set a route's headers. A request that was forwarded to the successor process has got them
#: there. The backend has marked a response with a sticky cookie as private, which a header must not undo.
SET_HEADERS: Final = """\
acl sets_headers var(txn.headers) -m found
  http-response lua.set_headers if sets_headers { var(txn.route) -m found } !{ var(txn.is_passed_on) -m found }
  http-response add-header Cache-Control private \
if { var(txn.cookie) -m found } !{ res.hdr(cache-control) -m str private }"""

#: The media types that are compressed, which HAProxy matches as prefixes. Event streams, NDJSON and gRPC are left out.
_COMPRESSED_TYPES: Final = (
    "text/html text/plain text/css text/javascript text/xml text/csv text/markdown text/calendar "
    "application/javascript application/x-javascript application/json application/ld+json application/geo+json "
    "application/manifest+json application/problem+json application/vnd.api+json application/xml "
    "application/xhtml+xml application/rss+xml application/atom+xml image/svg+xml"
)
#: The lines of a backend that compresses.
COMPRESS: Final = f"""\
  compression algo gzip
  compression type {_COMPRESSED_TYPES}
  acl is_text res.hdr(content-type) -i -m beg {_COMPRESSED_TYPES}
  # HAProxy itself adds "Vary" only to the responses that it has compressed.
  acl is_compressed res.comp
  acl has_vary res.hdr(vary) -i -m str accept-encoding *
  http-after-response add-header Vary Accept-Encoding if !is_compressed !has_vary is_text || !has_vary {{ status 304 }}
  # Older versions keep the last bytes of each compressed part until the next part arrives. A response without a length
  # may be a stream, so it is marked as encoded while HAProxy decides, which is before any http-response rule.
.if !version_atleast(2.8.1)
  tcp-response inspect-delay 1h
  # While this inspection waits, a gRPC stream without a first message would time out like a stalled upload.
  http-request set-var(txn.is_grpc) bool(1) if {{ req.hdr(content-type) -m beg application/grpc }}
  tcp-response content accept if {{ var(txn.is_grpc) -m found }}
  tcp-response content lua.mark_as_encoded \
if is_text !{{ res.hdr(content-length) -m found }} !{{ res.hdr(content-encoding) -m found }}
  http-after-response del-header Content-Encoding if {{ var(txn.is_marked_as_encoded) -m found }}
.endif
"""


def script() -> str:
    """Returns the text of web_rules.lua, preceded by definitions of the constants that the script uses."""
    head = f"local WEB_RULES_MAP = {WEB_RULES_MAP!r}\n"
    return route_entry.LUA_FIELDS + head + Path(__file__).with_name("web_rules.lua").read_text()
