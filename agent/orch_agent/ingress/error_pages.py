"""The proxy's own 503 pages, for a service that is unavailable or stopped.

Anyone may see these pages, so they reveal nothing about the cluster, and they load no other resources.
"""

from string import Template
from typing import Final

_PAGE: Final = Template("""\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>$title</title>
<link rel="icon" href="data:,">
<style>
:root { color-scheme: light dark; background: #f7f7f5; color: #1d2125; font: 1.1rem/1.5 system-ui, sans-serif }
@media (prefers-color-scheme: dark) { :root { background: #16191c; color: #e8eaec } }
main { max-width: 28rem; margin: 28vh auto 0; padding: 0 1rem }
h1 { margin: .2em 0 .5em; font-size: 1.7rem; line-height: 1.2 }
p, small { opacity: .75 }
</style>
<main>
<small>Error 503</small>
<h1>$title</h1>
<p>$text</p>
</main>
</html>
""")
FILES: Final = {
    "down.html": _PAGE.substitute(
        title="Temporarily unavailable", text="This site cannot answer right now. Please try again in a moment."
    ),
    "maintenance.html": _PAGE.substitute(
        title="Down for maintenance", text="This site has been stopped for maintenance. Please come back later."
    ),
}
_HTML: Final = 'status 503 content-type "text/html; charset=utf-8" hdr Cache-Control no-store'
#: The responses for an unavailable service and for a stopped service, in HAProxy's syntax.
DOWN: Final = f'{_HTML} hdr Retry-After 5 file "$DIRECTORY/down.html"'
MAINTENANCE: Final = f'{_HTML} hdr Retry-After 60 file "$DIRECTORY/maintenance.html"'
#: The arguments of HAProxy's "return" action for a short, uncacheable plain-text response. The text follows them.
TEXT: Final = "content-type text/plain hdr Cache-Control no-store string"
#: The variant of `TEXT` for a text that contains HAProxy expressions.
TEMPLATE: Final = TEXT.replace("string", "lf-string")
