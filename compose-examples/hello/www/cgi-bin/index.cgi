#!/bin/sh
# httpd runs this for "/". It prints the task's host name to demonstrate load balancing.
printf 'Content-Type: text/plain\r\nCache-Control: no-store\r\n\r\n'
printf 'Hello from %s\n' "$(hostname)"
