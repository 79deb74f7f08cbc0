#!/bin/sh
echo "$TOKEN for staging" >/var/www/certbot/challenge
exec sleep 43200
