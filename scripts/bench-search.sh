#!/usr/bin/env bash
# bench-search.sh DIRECTORY: measures the runs of a search against one start of etcd with kube-apiserver, five times each in turn.
#
# The search is that of examples/search_test.rs for the correct operator, in a crate with the Cargo.toml of docs/guides/testing.md.
# A start lasts until /readyz answers, as envtest waits for it. It needs etcd, kube-apiserver, openssl and curl on the path;
# conda-forge has the first two in `etcd` and `kubernetes-server`. It reads CPU times from Linux's /proc.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
"$TOP/scripts/testing-guide.sh" "${1:?name a directory outside the repository}" >&2
cd "$1/databases"
mkdir -p examples/search_test
cp "$TOP/examples/search_test.rs" examples/search_test/main.rs
cp "$TOP/examples/operator.rs" examples/search_test/
cp -rT examples/search_test examples/search_test_mimalloc
grep -o '#\[global_allocator\][^`]*' "$TOP/docs/reference/search.md" >>examples/search_test_mimalloc/main.rs
cargo add --quiet --dev mimalloc
cargo build --examples
SEARCH=${CARGO_TARGET_DIR:-target}/debug/examples/search_test

ADDRESS=127.42.0.1
WORK=$(mktemp -d)
PIDS=()
stop() {
  [ ${#PIDS[@]} = 0 ] || { kill -9 "${PIDS[@]}" && wait "${PIDS[@]}"; } 2>/dev/null || true
  PIDS=()
}
trap 'stop; rm -rf "$WORK"' EXIT
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=bench -keyout "$WORK/key" -out "$WORK/certificate" 2>/dev/null
echo 'secret,admin,admin,system:masters' >"$WORK/tokens"

# answers URL: waits for five minutes at most.
answers() {
  local deadline=$((SECONDS + 300))
  until curl --silent --fail --insecure --max-time 5 --output /dev/null --header 'Authorization: Bearer secret' "$1"; do
    [ $SECONDS -lt $deadline ] || { tail "$WORK"/*.log >&2 && return 1; }
    sleep 0.05
  done
}

# Prints the wall and CPU seconds of one start.
start() {
  local began=$EPOCHREALTIME pid ticks=0
  rm -rf "$WORK/etcd"
  etcd --data-dir "$WORK/etcd" --unsafe-no-fsync --listen-client-urls "http://$ADDRESS:12379" \
    --advertise-client-urls "http://$ADDRESS:12379" --listen-peer-urls "http://$ADDRESS:12380" &>"$WORK/etcd.log" &
  PIDS+=($!)
  answers "http://$ADDRESS:12379/health"
  kube-apiserver --etcd-servers "http://$ADDRESS:12379" --bind-address $ADDRESS --secure-port 16443 \
    --advertise-address 192.0.2.1 --service-cluster-ip-range 10.0.0.0/24 --authorization-mode RBAC --token-auth-file "$WORK/tokens" \
    --tls-cert-file "$WORK/certificate" --tls-private-key-file "$WORK/key" --service-account-issuer https://bench \
    --service-account-key-file "$WORK/certificate" --service-account-signing-key-file "$WORK/key" &>"$WORK/apiserver.log" &
  PIDS+=($!)
  answers "https://$ADDRESS:16443/readyz"
  for pid in "${PIDS[@]}"; do ticks=$((ticks + $(awk '{ print $14 + $15 }' "/proc/$pid/stat"))); done
  awk "BEGIN { print $EPOCHREALTIME - $began, $ticks / $(getconf CLK_TCK) }"
  stop
}

# search [FLAG]: prints the wall and CPU seconds of one run.
search() {
  local TIMEFORMAT='%R %U %S' times
  times=$({ time "$SEARCH" --correct "$@" >"$WORK/summary"; } 2>&1)
  awk -v runs="$(sed -n 's/.*no bug in \([0-9]*\) runs.*/\1/p' "$WORK/summary")" '{ print $1 / runs, ($2 + $3) / runs }' <<<"$times"
}

echo "wall and CPU seconds of: a start, a run on all CPUs, a run on one thread, a run on all with mimalloc"
for _ in 1 2 3 4 5; do
  { start && search && search --one-thread && SEARCH=${SEARCH}_mimalloc search; } >"$WORK/round"
  paste -s "$WORK/round" | tee -a "$WORK/rounds"
done
cat "$WORK/summary"
median() { awk "{ print $1 }" "$WORK/rounds" | sort -g | sed -n 3p; }
echo "runs in the time of a start: all CPUs $(median '$1 / $3'), one thread $(median '$1 / $5'), with mimalloc $(median '$1 / $7'), by CPU time $(median '$2 / $6')"
