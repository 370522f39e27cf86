#!/usr/bin/env python3
"""Compares the CPU time of a container's output under Coracle with that under Docker alone.

Both sides use one new Docker Engine, in namespaces without a route out. A figure covers every
process there: the client, the member, and the Engine with its containers. Only Coracle's side
counts the member.

It needs root, dockerd, docker, kubectl and a static busybox.
"""

import argparse
import contextlib
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

IMAGE = "coracle.bench/busybox:1"
WAIT_MAX = 300
# The time for what follows a command, such as a pod's change to Ready.
SETTLE_SECONDS = 1.5
SLEEP = "exec sleep 1000000"
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def shell(script: str, text: str = "") -> str:
    command = ["bash", "-eo", "pipefail", "-c", script]
    return subprocess.check_output(command, input=text, text=True, timeout=WAIT_MAX)


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(condition)
        time.sleep(0.2)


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
    execute, logs = "docker exec -i app-0", "docker logs app-0"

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

    def start(self) -> None:
        options = f"{self.options} --restart always"
        shell(f"docker run -d --name app-0 {options} {IMAGE} sh -c '{SLEEP}' 2>&1")

    def delete(self) -> None:
        shell("docker rm -f app-0")


class Coracle(Docker):
    execute, logs = "kubectl exec -i app-0 --", "kubectl logs app-0"

    def start(self) -> None:
        main = {"name": "main", "image": IMAGE, "command": ["sh", "-c", SLEEP]}
        head = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app-0"}}
        pod = json.dumps({**head, "spec": {"containers": [main]}})
        shell("kubectl create --validate=false -f -", pod)
        shell("kubectl wait --for condition=Ready pod/app-0 --timeout 5m")

    def delete(self) -> None:
        shell("kubectl delete pods --all --now")


def logs(side: Docker, scale: int) -> None:
    write = f"{side.execute} sh -c 'yes {'x' * 99} | head -c %d >/proc/1/fd/1'"
    side.start()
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


def compare(member: int, scale: int) -> None:
    ours, peer = Coracle(member), Docker(member)
    logs(peer, scale)
    logs(ours, scale)
    for name, (client, own, engine) in ours.rows.items():
        peer_client, _, peer_engine = peer.rows[name]
        total, peer_total = client + own + engine, peer_client + peer_engine
        print(
            f"{name:52} {total:6.2f} s (client {client:.2f}, member {own:.2f}, Engine {engine:.2f})",
            f"Docker {peer_total:6.2f} s (client {peer_client:.2f})  ratio {total / peer_total:.2f}",
        )


def set_up(servers: contextlib.ExitStack) -> int:
    """Starts the Engine and a member, and returns the member's process."""
    shell("ip link set lo up; mount -t tmpfs tmpfs /run; echo {} >daemon.json")
    engine = "dockerd --config-file daemon.json --data-root $PWD/docker"
    servers.enter_context(running(engine, Path("/run/docker.sock").exists))
    shell("mkdir -p root/bin; cp /bin/busybox root/bin")
    shell("chroot root /bin/busybox --install -s /bin")
    shell(f"tar -cC root . | docker import - {IMAGE}; docker network create peer")
    member = servers.enter_context(running("$CORACLE up", Path("kubeconfig").exists))
    # The first pod also pays for the node's network, its sandbox image and its check.
    Coracle(member).start()
    Coracle(member).delete()
    return member


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="the coracle binary")
    parser.add_argument("--scales", nargs="+", type=int, default=[1, 10])
    options = parser.parse_args()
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
        for scale in options.scales:
            compare(member, scale)


if __name__ == "__main__":
    main()
