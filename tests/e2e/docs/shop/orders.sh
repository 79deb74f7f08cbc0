#!/bin/sh
# Counts the orders. A POST adds one.
REDISCLI_AUTH=$(cat /run/secrets/password)
export REDISCLI_AUTH
printf 'Content-Type: text/plain\r\n\r\n'
if [ "$REQUEST_METHOD" = POST ]; then redis-cli -h db rpush orders book >/dev/null; fi
echo "orders: $(redis-cli -h db llen orders)"
