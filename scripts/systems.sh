#!/usr/bin/env bash
# systems.sh wine|qemu|linux SCENARIO PROGRAM [ARGUMENT...]: runs a build for Windows, for AArch64 or for x86-64 on this Linux.
#
#   run      any program with its arguments
#   tour     the tour, the machine's facts, volumes, a kill, a backup and the deletion
#   service  `coracle service`, under Wine
#   mixed    a cluster with two members of the Linux program ARGUMENT
#
# It runs in namespaces of its own, so it has all ports, no route out, and leaves no process behind.
set -Eeuo pipefail
. "$(dirname "$0")/release/common"

if [ $$ -ne 1 ]; then
  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  WORK=$WORK timeout --foreground --signal KILL 3600 unshare --map-root-user --net --uts --pid --mount-proc --kill-child "$0" "$@"
  exit
fi
EMULATOR=$1 SCENARIO=$2 PROGRAM=$(realpath "$3")
shift 3
export RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup} HOME=$WORK KUBECONFIG=$WORK/kubeconfig TMPDIR=$WORK
unset XDG_DATA_HOME XDG_CONFIG_HOME DISPLAY
cd "$WORK"
umask 022
ip link set lo up
hostname laptop

start_wine() {
  export WINEPREFIX=$WORK/wine WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml="
  mkdir "$WINEPREFIX"
  wineserver --persistent
  wine wineboot --init >/dev/null 2>&1
  # Rust's standard library needs this function, and Wine 8 lacks it.
  x86_64-w64-mingw32-gcc -shared -x c -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll" - <<'C'
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T size) { return RtlGenRandom(data, size); }
C
  # Wine's taskkill gives its victim the exit code of a success.
  x86_64-w64-mingw32-gcc -x c -o kill.exe - <<'C'
#include <windows.h>
int main(int count, char **words) { return !TerminateProcess(OpenProcess(PROCESS_TERMINATE, FALSE, atoi(words[1])), 1); }
C
  wine winecfg -v win10
}

LIB=/usr/aarch64-linux-gnu/lib
case $EMULATOR in
  wine) start_wine; RUN=(wine) PLATFORM=windows/amd64 DRIVE=Z: DATA=$WINEPREFIX/drive_c/users/$(id -un)/AppData/Local/coracle ;;
  # qemu keeps memory for each address that was ever mapped, so `-R` limits them. With `-L` it would redirect the path `/`.
  qemu) RUN=(qemu-aarch64 -R 256G -cpu cortex-a72 "$LIB/ld-linux-aarch64.so.1" --library-path "$LIB") PLATFORM=linux/arm64 DRIVE= DATA=$WORK/.local/share/coracle ;;
  linux) RUN=() PLATFORM=linux/amd64 DRIVE= DATA=$WORK/.local/share/coracle ;;
esac

coracle() { "${RUN[@]}" "$PROGRAM" "$@"; }

report() {
  echo "FAILED in the lines ${BASH_LINENO[*]}"
  kubectl --request-timeout 10s get nodes,pods || true
  kubectl --request-timeout 10s get events --field-selector type=Warning | tail -n 20 || true
  tail -n 30 "$DATA"-logs/* ./*.log || true
}

# member up|join OPTION...: starts the emulated member in the background.
member() {
  if [ "$EMULATOR" = wine ]; then
    coracle "$@" --detach
  else
    # Without binfmt_misc an emulated program cannot start itself again.
    : >member.log
    "${RUN[@]}" "$PROGRAM" "$@" --docker off --host-network off >>member.log 2>&1 &
    shows 'Press Ctrl-C' cat member.log
  fi
}

pid() { sed 's/.*"pid":\([0-9]*\).*/\1/' "$DATA/server.json"; }
kill_member() {
  if [ "$EMULATOR" = wine ]; then wine ./kill.exe "$(pid)"; else kill -KILL $! && ! wait $!; fi
}

# A pod as charts write it, with each kind of volume. It leaves a file in its claim.
volumes() {
  echo from-the-host >note
  kubectl apply -f - <<YAML
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: files}
spec:
  selector: {matchLabels: {app: files}}
  template:
    metadata: {labels: {app: files}}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        workingDir: /app
        envFrom: [{configMapRef: {name: express-api-config}}]
        volumeMounts:
        - {name: data, mountPath: /data}
        - {name: host, mountPath: /host}
        - {name: config, mountPath: /config}
        - {name: config, mountPath: /etc/user, subPath: DB_USER}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: data}}
      - {name: host, hostPath: {path: "$1"}}
      - {name: config, configMap: {name: express-api-config}}
YAML
  shows '^express$' kubectl exec files-0 -- cat /etc/user
  shows from-the-host kubectl exec files-0 -- cat /host/note
  shows 'the node hides' kubectl exec files-0 -- cat "/host${DATA#"$WORK"}/admin.token"
  mkdir -p tree/inner && echo kept >tree/inner/file
  kubectl cp tree files-0:/data/tree
  has_its_file
}
has_its_file() { shows '^kept$' kubectl exec files-0 -- cat /data/tree/inner/file; }

password() {
  kubectl patch configmap express-api-config -p "{\"data\":{\"DB_PASSWORD\":\"$1\"}}"
  shows restarted kubectl rollout restart "$WEB"
  shows "^$1\$" kubectl exec files-0 -- cat /config/DB_PASSWORD
}
WEB=deployment/express-api-deployment

tour() {
  member up -f "$TOP/examples/web"
  shows 'express-api v1' get http://127.0.0.1:30080
  shows "^$PLATFORM\$" kubectl get node laptop -o 'jsonpath={.status.nodeInfo.operatingSystem}/{.status.nodeInfo.architecture}'
  # Wine shows an access control list as a mode, with the user's rights also for the group.
  for private in "$DATA" "$DATA/admin.token" kubeconfig; do shows '^[67].0$' stat -c %a "$private"; done
  volumes "$DRIVE$WORK"
  kubectl set image "$WEB" express-api-container=coracle.dev/examples/web:v2
  kubectl rollout status "$WEB" --timeout 10m | tail -n 1
  shows 'express-api v2' get http://127.0.0.1:30080
  # A trap must fail only its request.
  shows '^5..$' get --output /dev/null --write-out '%{http_code}' http://127.0.0.1:30080/crash
  password wrong
  shows 'password authentication failed' coracle why "$WEB"
  password correct-horse
  kubectl rollout status "$WEB" --timeout 10m | tail -n 1
  shows '^laptop +[1-9][0-9]*m .* [1-9][0-9]*Mi' kubectl top node
  shows '<title>' get --insecure "$(coracle dashboard --print)"

  build_hello "$WORK/hello.wasm"
  coracle run hello.wasm --replicas 2
  shows 'Hello from hello-' get http://127.0.0.1:30000
  shows 'GET / ' kubectl logs -l app=hello

  kill_member
  member up
  shows 'Hello from hello-' get http://127.0.0.1:30000
  echo 'a passphrase for this test' >passphrase
  coracle snapshot save backup --passphrase-file passphrase
  coracle down --delete-data --yes
  [ ! -e "$DATA" ]
  coracle snapshot restore backup --data-dir "$DRIVE$DATA" --passphrase-file passphrase
  member up
  has_its_file
  coracle down
  if grep -qs 'cannot load compiled code' "$DATA"-logs/* member.log; then return 1; fi
}

service() {
  local key='HKCU\Software\Microsoft\Windows\CurrentVersion\Run' command
  coracle service install --listen 7443
  kubectl create configmap kept
  kill_member
  shows '^configmap/kept' kubectl get configmap kept -o name
  coracle service install | grep -- --listen=7443
  coracle down
  shows 'stopped, enabled' coracle service status
  # This stands for a login.
  command=$(wine reg query "$key" /v Coracle | sed -n 's/.*REG_SZ *//p')
  echo "$command" >login.bat
  wine cmd /c login.bat &
  shows '^configmap/kept' kubectl get configmap kept -o name
  coracle service uninstall
  shows 'No cluster was running' coracle down
  if wine reg query "$key" /v Coracle; then return 1; fi
}

mixed() {
  local native=$1 token
  linux() { "$native" "${@:2}" --data-dir "$1" --kubeconfig "$1.kubeconfig"; }
  member up --listen 127.0.0.1:6443 -f "$TOP/examples/web"
  volumes "$WORK"
  token=$(coracle token create | grep -E -o -m 1 '[^ ]+::[^ ]+')
  linux desk join 127.0.0.1:6443 --token "$token" --name desk --listen 127.0.0.2:6443 --docker off --host-network off --detach
  linux kitchen join 127.0.0.1:6443 --token "$token" --name kitchen --listen 127.0.0.3:6443 --docker off --host-network off --detach
  for name in desk kitchen; do shows "$name +(follower|leader)" coracle members; done
  shows '^node/laptop$' kubectl get nodes -l coracle.dev/host-os=windows -o name
  # All pods still run under Wine, so these requests pass between the systems.
  shows 'express-api v1' get http://127.0.0.2:30080
  KUBECONFIG=desk.kubeconfig has_its_file
  for name in desk laptop; do
    coracle volume move data --to "$name"
    has_its_file
  done
  kill_member
  shows 'created|already exists' kubectl --kubeconfig desk.kubeconfig create configmap without-laptop
  member up
  shows '^configmap/' kubectl get configmap without-laptop -o name
  # This write needs the vote of the member under Wine.
  linux kitchen down --yes
  shows 'created|already exists' kubectl --kubeconfig desk.kubeconfig create configmap without-kitchen
}

if [ "$SCENARIO" = run ]; then
  coracle "$@"
else
  trap 'report >&2' ERR
  "$SCENARIO" "$@"
  echo "$EMULATOR $SCENARIO: passed in $SECONDS s"
fi
