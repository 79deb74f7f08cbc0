#!/bin/sh
# Issues a certificate unless there is one, in the layout of certbot.
set -eu
cd /etc/letsencrypt
[ ! -e "live/$1" ] || exit 0
mkdir -p "archive/$1" "live/$1"
openssl req -x509 -newkey ed25519 -nodes -subj "/CN=$1" -keyout "archive/$1/privkey1.pem" -out "archive/$1/cert1.pem"
ln -s "../../archive/$1/privkey1.pem" "live/$1/privkey.pem"
ln -s "../../archive/$1/cert1.pem" "live/$1/cert.pem"
echo "$1" >>issued
