#!/usr/bin/env python3
"""Compares the CPU time of Coracle's container features with that of Docker's own commands.

Each scenario runs at a usual size and at ten times that. Both sides use one new Docker Engine, in
namespaces without a route out. A figure covers every process there: the client, the member, and the
Engine with its containers. Only Coracle's side counts the member.

It needs root, dockerd, docker, docker-compose, docker-registry, kubectl and a static busybox.
"""

import argparse
import contextlib
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

IMAGE = "coracle.bench/busybox:1"
REGISTRY = "127.0.0.1:5000"
WAIT_MAX = 300
# The time for what follows a command, such as a pod's change to Ready.
SETTLE_SECONDS = 1.5
SLEEP = "exec sleep 1000000"
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Workload(NamedTuple):
    script: str = SLEEP
    image: str = IMAGE
    # The same setting for `docker run`, and as fields of the pod's container.
    options: str = ""
    fields: dict[str, object] | None = None
    volumes: tuple[object, ...] = ()


def shell(script: str, text: str = "") -> str:
    command = ["bash", "-eo", "pipefail", "-c", script]
    return subprocess.check_output(command, input=text, text=True, timeout=WAIT_MAX)


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(condition)
        time.sleep(0.2)


def listens(port: int) -> bool:
    return f":{port:04X} 00000000:0000 0A" in Path("/proc/net/tcp").read_text()


@contextlib.contextmanager
def running(line: str, is_ready: Callable[[], object]) -> Iterator[int]:
    with open("servers.log", "a") as log:
        process = subprocess.Popen(["sh", "-c", f"exec {line}"], stdout=log, stderr=log)
    try:
        until(is_ready)
        yield process.pid
    finally:
        process.terminate()
        process.wait(WAIT_MAX)


def process_files(name: str) -> Iterator[tuple[int, str]]:
    for path in Path("/proc").glob(f"[0-9]*/{name}"):
        with contextlib.suppress(OSError):
            yield int(path.parent.name), path.read_text()


def sleepers() -> set[int]:
    wanted = SLEEP.split()[1:] + [""]
    return {pid for pid, line in process_files("cmdline") if line.split("\0") == wanted}


def cpu_seconds(member: int) -> list[float]:
    """Returns the CPU time of the clients, of the member, and of all other processes."""
    clients = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = [clients.ru_utime + clients.ru_stime, 0.0, 0.0]
    for pid, stat in process_files("stat"):
        reaped = sum(map(int, stat.rpartition(")")[2].split()[13:15]))
        with contextlib.suppress(OSError):
            # This is `clock_getcpuclockid`, which is finer than the ticks in `stat`.
            own = time.clock_gettime(~pid << 3 | 2)
            if pid != os.getpid():
                seconds[1 if pid == member else 2] += own + reaped / TICKS_PER_SECOND
    return seconds


class Docker:
    """The peer. It restarts its containers, and gives them a network and a log as a node does."""

    rotation = "--log-opt max-size=10m --log-opt max-file=2 --log-opt compress=false"
    options = f"--network peer --log-driver local {rotation}"
    execute, logs, copy = "docker exec -i app-0", "docker logs app-0", "docker cp"
    top = "docker stats --no-stream"
    load = "docker load -i"
    up, down = "docker-compose up -d", "docker-compose down"

    def __init__(self, member: int) -> None:
        self.member = member
        self.rows: dict[str, list[float]] = {}

    @contextlib.contextmanager
    def row(self, name: str) -> Iterator[None]:
        time.sleep(SETTLE_SECONDS)
        before = cpu_seconds(self.member)
        yield
        time.sleep(SETTLE_SECONDS)
        after = cpu_seconds(self.member)
        self.rows[name] = [b - a for a, b in zip(before, after, strict=True)]

    def is_quiet(self) -> bool:
        before = sum(cpu_seconds(self.member))
        time.sleep(1)
        return sum(cpu_seconds(self.member)) - before < 0.03

    def run(self, name: str, script: str) -> None:
        with self.row(name):
            shell(script)

    def start(self, count: int, workload: Workload) -> None:
        options = f"{self.options} --restart always {workload.options} {workload.image}"
        command = f"sh -c '{workload.script}'"
        for index in range(count):
            shell(f"docker run -d --name app-{index} {options} {command} 2>&1")

    def delete(self) -> None:
        shell("docker rm -f $(docker ps -aqf name=^app-)")

    def job(self, count: int) -> None:
        shell(f"docker run --rm {self.options} {IMAGE} true\n" * count)

    def forwarding(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()


class Coracle(Docker):
    execute, logs, copy = "kubectl exec -i app-0 --", "kubectl logs app-0", "kubectl cp"
    top = "kubectl top pods"
    load = "$CORACLE image import coracle.bench/large:1"
    up, down = (f"$CORACLE {it} -f compose.yaml --wait" for it in ("apply", "delete"))

    def create(self, kind: str, names: list[str], spec: object, until: str) -> None:
        version = "v1" if kind == "Pod" else "batch/v1"
        head = {"apiVersion": version, "kind": kind, "spec": spec}
        objects = [json.dumps({**head, "metadata": {"name": it}}) for it in names]
        shell("kubectl create --validate=false -f -", "\n".join(objects))
        shell(f"kubectl wait --for condition={until} {kind} --all --timeout 5m")

    def start(self, count: int, workload: Workload) -> None:
        command = ["sh", "-c", workload.script]
        main = {"name": "main", "image": workload.image, "command": command}
        containers = [{**main, **(workload.fields or {})}]
        spec = {"containers": containers, "volumes": workload.volumes}
        self.create("Pod", [f"app-{index}" for index in range(count)], spec, "Ready")

    def delete(self) -> None:
        shell("kubectl delete pods --all --now")

    def job(self, count: int) -> None:
        main = {"name": "main", "image": IMAGE, "command": ["true"]}
        pod = {"containers": [main], "restartPolicy": "Never"}
        spec = {"completions": count, "template": {"spec": pod}}
        self.create("Job", ["job"], spec, "Complete")
        shell("kubectl delete job/job")

    def forwarding(self) -> contextlib.AbstractContextManager[object]:
        return running("kubectl port-forward app-0 8080:80", lambda: listens(8080))


def pods(side: Docker, scale: int) -> None:
    count = 3 * scale
    with side.row(f"start {count} containers"):
        side.start(count, Workload())
    with side.row(f"{count} idle containers, 20 s"):
        time.sleep(20 - SETTLE_SECONDS)
    side.run(f"usage of {count} containers", side.top)
    with side.row(f"restart {count} crashed containers"):
        crashed = sleepers()
        for pid in crashed:
            os.kill(pid, signal.SIGKILL)
        until(lambda: len(sleepers() - crashed) == count)
    with side.row(f"delete {count} containers"):
        side.delete()


def job(side: Docker, scale: int) -> None:
    with side.row(f"a Job of {scale} runs"):
        side.job(scale)


def logs(side: Docker, scale: int) -> None:
    write = f"{side.execute} sh -c 'yes {'x' * 99} | head -c %d >/proc/1/fd/1'"
    side.start(1, Workload())
    shell(write % (50_000 * scale))
    side.run(f"print a log of {50 * scale} KB, 10 times", f"{side.logs}\n" * 10)
    size = 10_000_000 * scale
    with side.row(f"write a log of {10 * scale} MB"):
        shell(write % size)
        until(side.is_quiet)
    log = Path("followed.log")
    log.write_text("")
    follow = running(f"{side.logs} -f --tail 1 >{log}", lambda: log.stat().st_size)
    with side.row(f"write and follow a log of {10 * scale} MB"), follow:
        shell(write % size)
        until(side.is_quiet)
    if log.stat().st_size < size:
        print(f"{type(side).__name__}'s follower got only {log.stat().st_size} bytes")
    side.delete()


def sessions(side: Docker, scale: int) -> None:
    size, execute, copy = 50 * scale, side.execute, side.copy
    zeros = f"dd if=/dev/zero bs=1M count={size} status=none"
    side.start(1, Workload(f"nc -ll -p 80 -e {zeros}", options="-p 127.0.0.1:8080:80"))
    side.run(f"exec {3 * scale} commands", f"{execute} true\n" * 3 * scale)
    side.run(f"exec, {size} MiB out", f"{execute} {zeros} >/dev/null")
    side.run(f"exec, {size} MiB in", f"{zeros} | {execute} sh -c 'cat >/dev/null'")
    shell(f"head -c {10 * scale}M /dev/urandom >file")
    both_ways = f"{copy} file app-0:/file; {copy} app-0:/file file"
    side.run(f"cp {10 * scale} MiB in and out", both_ways)
    with side.row(f"port-forward, {size} MiB"), side.forwarding():
        assert int(shell("wc -c </dev/tcp/127.0.0.1/8080")) == size << 20
    side.delete()


def probes(side: Docker, scale: int) -> None:
    for kind, action, check in (
        ("exec", {"command": ["sh", "-c", "true"]}, "true"),
        ("httpGet", {"port": 80}, "wget -q --spider 127.0.0.1"),
    ):
        probe = {kind: action, "periodSeconds": 1, "timeoutSeconds": 30}
        options = f"--health-interval 1s --health-cmd '{check}'"
        script = f"touch index.html; httpd; {SLEEP}"
        side.start(scale, Workload(script, IMAGE, options, {"readinessProbe": probe}))
        with side.row(f"{kind} probes of {scale} containers, 10 s"):
            time.sleep(10 - SETTLE_SECONDS)
        side.delete()


def volumes(side: Docker, scale: int) -> None:
    name, keys = f"{type(side).__name__.lower()}-{scale}", 20 * scale
    shell(f"mkdir {name}; head -c {keys}K /dev/urandom | split -b 1K - {name}/")
    for kind in ("configmap", "secret generic"):
        shell(f"kubectl create {kind} {name} --from-file {name}")
    config = {"name": "config", "configMap": {"name": name}}
    secret = {"name": "secret", "secret": {"secretName": name}}
    mounts = [{"name": it, "mountPath": f"/{it}"} for it in ("config", "secret")]
    options = f"-v $PWD/{name}:/config:ro -v $PWD/{name}:/secret:ro"
    fields: dict[str, object] = {"volumeMounts": mounts}
    with side.row(f"start with a ConfigMap and a Secret of {keys} keys"):
        side.start(1, Workload(SLEEP, IMAGE, options, fields, (config, secret)))
    side.delete()


def images(side: Docker, scale: int) -> None:
    size = 10 * scale
    build = f"head -c {size}M /dev/urandom >root/file; tar -cC root . | docker import -"
    name = "coracle.bench/large:1"
    shell(f"{build} {name}; docker save -o image.tar {name}; docker rmi {name}")
    side.run(f"import an image of {size} MiB", f"{side.load} image.tar 2>&1")
    name = f"{REGISTRY}/{type(side).__name__.lower()}:{scale}"
    shell(f"{build} {name}; docker push {name}; docker rmi {name}")
    with side.row(f"pull and start an image of {size} MiB"):
        side.start(1, Workload(image=name))
    side.delete()


def compose(side: Docker, scale: int) -> None:
    service = {"image": IMAGE, "command": "sleep 1000000", "stop_grace_period": "1s"}
    services = {f"app-{index}": service for index in range(2 * scale)}
    Path("compose.yaml").write_text(json.dumps({"name": "bench", "services": services}))
    side.run(f"Compose up, {len(services)} services", f"{side.up} 2>&1")
    side.run(f"Compose down, {len(services)} services", f"{side.down} 2>&1")


SCENARIOS = (pods, job, logs, sessions, probes, volumes, images, compose)


def compare(member: int, scenario: Callable[[Docker, int], None], scale: int) -> None:
    ours, peer = Coracle(member), Docker(member)
    scenario(peer, scale)
    scenario(ours, scale)
    for name, (client, own, engine) in ours.rows.items():
        peer_client, _, peer_engine = peer.rows[name]
        total, peer_total = client + own + engine, peer_client + peer_engine
        print(
            f"{name:52} {total:6.2f} s (client {client:.2f}, member {own:.2f}, Engine {engine:.2f})",
            f"Docker {peer_total:6.2f} s (client {peer_client:.2f})  ratio {total / peer_total:.2f}",
        )


def set_up(servers: contextlib.ExitStack) -> int:
    """Starts a registry, the Engine and a member, and returns the member's process."""
    shell("ip link set lo up; mount -t tmpfs tmpfs /run; echo {} >daemon.json")
    storage = {"filesystem": {"rootdirectory": "registry"}}
    registry = {"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}
    Path("registry.yaml").write_text(json.dumps(registry))
    serve = "docker-registry serve registry.yaml"
    servers.enter_context(running(serve, lambda: listens(5000)))
    engine = "dockerd --config-file daemon.json --data-root $PWD/docker"
    servers.enter_context(running(engine, Path("/run/docker.sock").exists))
    shell("mkdir -p root/bin; cp /bin/busybox root/bin")
    shell("chroot root /bin/busybox --install -s /bin")
    shell(f"tar -cC root . | docker import - {IMAGE}; docker network create peer")
    member = servers.enter_context(running("$CORACLE up", Path("kubeconfig").exists))
    # The first pod also pays for the node's network, its sandbox image and its check.
    Coracle(member).start(1, Workload())
    Coracle(member).delete()
    return member


def main() -> None:
    scenarios = {it.__name__: it for it in SCENARIOS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="the coracle binary")
    parser.add_argument("rows", nargs="*", help=f"some of: {', '.join(scenarios)}")
    parser.add_argument("--scales", nargs="+", type=int, default=[1, 10])
    options = parser.parse_args()
    if unknown := set(options.rows) - set(scenarios):
        parser.error(f"unknown rows: {', '.join(unknown)}")
    # The first process of a PID namespace inherits its orphans, and ends them when it exits.
    if os.getpid() != 1:
        unshare = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*unshare, sys.executable, "-u", *sys.argv])
    with tempfile.TemporaryDirectory() as home, contextlib.ExitStack() as servers:
        os.chdir(home)
        os.environ.update(CORACLE=options.program, HOME=home, XDG_DATA_HOME=home)
        os.environ["KUBECONFIG"] = f"{home}/kubeconfig"
        os.environ["DOCKER_HOST"] = "unix:///run/docker.sock"
        member = set_up(servers)
        for name in options.rows or scenarios:
            for scale in options.scales:
                compare(member, scenarios[name], scale)


if __name__ == "__main__":
    main()
