#!/usr/bin/env bash
# dashboard-picture.sh BINARY: makes docs/dashboard.png, the README's picture. It needs Chromium, and runs a cluster in a network namespace.
set -euo pipefail
[ -n "${INSIDE:-}" ] || INSIDE=1 exec unshare --map-root-user --net "$0" "$@"
ip link set lo up

program=$(realpath "${1:?name the binary}")
cd "$(dirname "$0")/../docs"
HOME=$(mktemp -d)
unset KUBECONFIG XDG_CONFIG_HOME XDG_DATA_HOME
trap '"$program" down; rm -rf "$HOME"' EXIT

"$program" up -d --members 3 --name desk --docker off --host-network off -f ../examples/web
"$program" apply -f - <<'END'
{apiVersion: v1, kind: Pod, metadata: {name: billing}, spec: {containers: [{name: api, image: "coracle.dev/examples/web:v2",
  envFrom: [{configMapRef: {name: express-api-config}}], env: [{name: DB_PASSWORD, value: wrong}]}]}}
END
for _ in $(seq 60); do [[ $("$program" why billing) == *password* ]] && break || sleep 1; done

# The page's watches never end, so Chromium's own --screenshot cannot tell when the page is complete.
python3 - "$("$program" dashboard)" <<'END'
import base64, json, subprocess, sys, time

start = "exec chromium --headless --no-sandbox --no-proxy-server --ignore-certificate-errors --remote-debugging-pipe 3<&0 4>&1 </dev/null >/dev/null 2>&1"
browser, tab = subprocess.Popen(start, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE), {}

def call(method, **params):
    browser.stdin.write(json.dumps({"id": 1, "method": method, "params": params, **tab}).encode() + b"\0")
    browser.stdin.flush()
    while "id" not in (answer := json.loads(b"".join(iter(lambda: browser.stdout.read(1).strip(b"\0"), b"")))):
        pass
    return answer.get("result")

try:
    tab = call("Target.attachToTarget", flatten=True, **call("Target.createTarget", url=sys.argv[1]))
    call("Emulation.setDeviceMetricsOverride", width=1200, height=640, deviceScaleFactor=1, mobile=False)
    for _ in range(120):
        if "password" in str(call("Runtime.evaluate", expression="document.body.innerText")):
            break
        time.sleep(1)
    else:
        sys.exit("the page does not show the crash")
    open("dashboard.png", "wb").write(base64.b64decode(call("Page.captureScreenshot")["data"]))
finally:
    browser.terminate()
    browser.wait()
END
