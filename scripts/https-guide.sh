#!/usr/bin/env bash
# https-guide.sh CORACLE: follows docs/guides/https.md, with Pebble in place of Let's Encrypt, in namespaces without a route out.
# It needs root, FUSE, dockerd, kubectl, curl, openssl, and Debian's caddy and pebble on the path.
set -euo pipefail

[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --net --mount "$0" "$@"
GUIDES=$(cd "$(dirname "${BASH_SOURCE[0]}")/../docs/guides" && pwd)
CORACLE=$(realpath "${1:?name the binary}")
MACHINE=192.0.2.1
VISITOR=192.0.2.50
WORK=$(mktemp -d)
cd "$WORK"
export HOME=$WORK KUBECONFIG=$WORK/kubeconfig DOCKER_HOST=unix://$WORK/docker.sock no_proxy='*'
unset SUDO_USER SUDO_UID "${!XDG_@}"

coracle() { timeout 300 "$CORACLE" "$@"; }

finish() {
  local code=$?
  set +e
  [ "$code" -eq 0 ] || { coracle logs deployment/caddy; tail ./*.log; }
  coracle down
  jobs -p | xargs -r kill
  wait
  umount "$WORK/exec/netns/default" 2>/dev/null
  rm -rf --one-file-system "$WORK"
}
trap finish EXIT

# eventually COMMAND...: repeats a command until it succeeds, for up to three minutes.
eventually() {
  local deadline=$((SECONDS + 180))
  until "$@" >attempt.log 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { echo "never succeeds: $*" && return 1; }
    sleep 1
  done
}

# manifest GUIDE N: prints a guide's Nth block of YAML.
manifest() {
  awk -v wanted="$2" 'inside && $0 == "```" { exit } inside { print } $0 == "```yaml" && ++seen == wanted { inside = 1 }' "$GUIDES/$1"
}

# visitor_gets CODE [CURL_OPTION...]
visitor_gets() {
  ip netns exec visitor curl -sS --max-time 10 --cacert root.pem --output page.log --write-out '%{http_code}\n' \
    "${@:2}" https://shop.example.com | grep -x "$1"
}

allow() { kubectl annotate ingress shop --overwrite "ingress.kubernetes.io/allowlist-source-range=$1"; }

mount -t tmpfs none /run
ip netns add visitor
ip link add eth0 type veth peer name eth0 netns visitor
ip address add "$MACHINE/24" dev eth0
ip link set lo up
ip link set eth0 up
ip route add default via "$VISITOR"
ip -n visitor address add "$VISITOR/24" dev eth0
ip -n visitor link set eth0 up
printf '127.0.0.1 localhost\n%s shop.example.com\n' "$MACHINE" >hosts
mount --bind hosts /etc/hosts

# Pebble really validates the challenges, through ports 80 and 443.
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext "subjectAltName=IP:$MACHINE" -keyout pebble.key -out pebble.pem 2>/dev/null
echo '{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000",
  "certificate": "pebble.pem", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443}}' >pebble.json
PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json >pebble.log 2>&1 &
pebble=$!
eventually curl -f --cacert pebble.pem --output root.pem "https://$MACHINE:15000/roots/0"

echo '{}' >daemon.json
dockerd --config-file daemon.json --data-root "$WORK/docker" --exec-root "$WORK/exec" --pidfile "$WORK/docker.pid" \
  --host "$DOCKER_HOST" --storage-driver vfs --bridge none --shutdown-timeout 3 >docker.log 2>&1 &
eventually docker version

# A substitute for the official image, with its command and its data directory.
install -D "$(command -v caddy)" image/usr/bin/caddy
install -D pebble.pem image/etc/ssl/certs/ca-certificates.crt
ldd image/usr/bin/caddy | grep -o '/[^ ]*' | xargs cp --parents --target-directory image
tar -C image -c . | docker import --change 'ENV XDG_DATA_HOME=/data XDG_CONFIG_HOME=/config' \
  --change 'CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"]' - caddy:2

manifest laptops.md 1 >web.yaml
manifest https.md 1 | sed "s|acme_ca .*|acme_ca https://$MACHINE:14000/dir|" >caddy.yaml
manifest https.md 2 >shop.yaml
eval "$(sed -n 's/^\$ coracle /coracle /p' "$GUIDES/https.md")"
eventually visitor_gets 200
grep 'Hello from express-api v1' page.log

echo "An allow list sees the visitor, who cannot pose as another."
allow 203.0.113.7
eventually visitor_gets 403 --header 'X-Forwarded-For: 203.0.113.7'
allow "$VISITOR"
eventually visitor_gets 200

echo "A new pod finds the certificate in its claim."
kill "$pebble"
kubectl delete pod --selector app=caddy --timeout 2m
eventually visitor_gets 200

echo "Without the setting, a visitor who uses HTTPS is redirected."
allow 0.0.0.0/0
coracle settings --trusted-proxies none
eventually visitor_gets 308
