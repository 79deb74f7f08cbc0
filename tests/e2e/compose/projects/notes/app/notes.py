"""Keeps notes in PostgreSQL. A worker indexes them in Redis."""

import os
import signal
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FOOTER = "first edition"


def sql(statement: str) -> str:
    return subprocess.check_output(["psql", "-qAtc", statement], text=True)


def redis(*words: str) -> str:
    return subprocess.check_output(["redis-cli", "-h", "redis", *words], text=True)


class Notes(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        note = self.path.removeprefix("/add/")
        sql(f"INSERT INTO notes VALUES ('{note}') ON CONFLICT DO NOTHING")
        redis("LPUSH", "queue", note)
        page = f"{os.environ['TITLE']}\n{sql('SELECT * FROM notes ORDER BY 1')}{FOOTER}"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(page.encode())


def serve() -> None:
    ThreadingHTTPServer(("", 8000), Notes).serve_forever()


def work() -> None:
    # A note stays in the queue until it is indexed, so a restart loses none.
    while True:
        try:
            if note := redis("BLMOVE", "queue", "queue", "RIGHT", "RIGHT", "5").strip():
                redis("SADD", "index", note)
                redis("LREM", "queue", "0", note)
        except subprocess.CalledProcessError:
            time.sleep(0.5)


def migrate() -> None:
    sql("CREATE TABLE IF NOT EXISTS notes (note text PRIMARY KEY); INSERT INTO runs VALUES ('setup')")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    {"serve": serve, "work": work, "migrate": migrate}[sys.argv[1]]()
