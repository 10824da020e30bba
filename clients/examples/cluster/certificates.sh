#!/bin/sh
# Writes one certificate for all members to tls/, or renews it. Copy that directory to each
# machine. The authority's key, ca.key, stays here.
# Usage: certificates.sh IP:10.77.0.11,DNS:b.example.com,...
set -eu
names=${1:?give the addresses of the members, such as IP:10.77.0.11,IP:10.77.0.12}
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
mkdir -p tls
[ -f ca.key ] || $new -days 3650 -subj /CN=maniac-ca -keyout ca.key -out tls/ca.pem
$new -days 90 -subj /CN=maniac-node -CA tls/ca.pem -CAkey ca.key -keyout tls/node.key -out tls/node.pem \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=$names"
