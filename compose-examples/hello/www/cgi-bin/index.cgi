#!/bin/sh
# httpd runs this for "/". It prints the task's host name to demonstrate load balancing.
printf 'Content-Type: text/plain\r\nCache-Control: no-store\r\n\r\n'
printf 'Hello from %s\n' "$(hostname)"
# Standard error is the task's log. httpd's own log would also list every health check.
echo "$REQUEST_METHOD $REQUEST_URI from $REMOTE_ADDR" >&2
