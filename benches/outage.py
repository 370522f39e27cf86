#!/usr/bin/env python3
"""Measures the outage that a client on a fourth machine sees at one address, with default settings.

Each machine is a network namespace with its own Docker Engine. The machine that goes away leads,
holds the address, runs the only replica of each workload but `replicas`, and writes every claim.

It needs root, dockerd, FUSE, kubectl, iptables, tc, a static busybox, and Debian's PostgreSQL and Redis.
"""

import argparse
import concurrent.futures
import contextlib
import http.client
import json
import math
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from witnesses import Witnesses

ADDRESS = "10.77.0.50"
IMAGE = "example.com/programs:1"
DATABASE = "sqlite.default.deployment.sqlite"
NODE_PORTS = {"guest": 30080, "container": 30081, "sqlite": 30082, "postgresql": 30083, "replicas": 30084}
# How many seconds a request waits for its connection, and then for its response.
PATIENCE = 60
# Longer than a failover with Kubernetes' timings.
WAIT_MAX = 480
# An outage has ended once every client has had this many responses in a row.
STREAK = 30
GAP_SECONDS = range(25, 1, -1)
# The time for background work, such as compiling, before a measurement.
SETTLE_SECONDS = 15
POSTGRESQL = """
if [ ! -d $PGDATA ]; then
    initdb --no-sync
    echo 'host all all all trust' >>$PGDATA/pg_hba.conf
    echo 'CREATE TABLE items (id int)' | postgres --single postgres
fi
exec postgres -k '' -h '*'
"""


def run(*command, **options):
    ran = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_MAX, **options)
    if ran.returncode != 0:
        raise ChildProcessError(f"{command}: {ran.stderr}")
    return ran.stdout


def until(what, condition):
    deadline = time.monotonic() + WAIT_MAX
    error = None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except ChildProcessError as failure:
            error = failure
        time.sleep(1)
    raise TimeoutError(f"waiting until {what}") from error


def end(process):
    process.send_signal(signal.SIGCONT)
    process.terminate()
    try:
        process.wait(90)
    except subprocess.TimeoutExpired:
        process.kill()


class Machine:
    def __init__(self, number, program, directory, cleanup):
        self.name = f"m{number}"
        self.address = f"10.77.0.{number}"
        self.program = program
        self.cleanup = cleanup
        self.home = directory / self.name
        self.home.mkdir()
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "DOCKER_HOST": f"unix://{self.home}/docker.sock",
        }
        namespace = f"coracle-outage-{os.getpid()}-{number}"
        # `ip netns exec` would hide the cgroups from Docker Engine.
        self.enter = ["nsenter", f"--net=/run/netns/{namespace}"]
        run("ip", "netns", "add", namespace)
        cleanup.callback(run, "ip", "netns", "delete", namespace)
        run(*f"ip link add {self.name} type veth peer name eth0 netns {namespace}".split())
        run(*f"ip link set {self.name} master hub up".split())
        self.run("ip link set lo up")
        self.run("ip link set eth0 up")
        self.run(f"ip addr add {self.address}/24 dev eth0")

    def run(self, words, *more, **options):
        return run(*self.enter, *words.split(), *more, env=self.environment, **options)

    def coracle(self, words, *more, **options):
        return self.run("", self.program, *words.split(), *more, **options)

    def objects(self, kind):
        return json.loads(self.run(f"kubectl get {kind} -o json"))["items"]

    def spawn(self, log, *command):
        with open(self.home / log, "a") as file:
            # The kernel shares the CPU between sessions, as if each had a slower machine.
            process = subprocess.Popen(
                [*self.enter, *command], env=self.environment, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=file, stderr=file,
            )
        self.cleanup.callback(end, process)
        return process

    def start_engine(self):
        (self.home / "daemon.json").write_text("{}")
        self.cleanup.callback(self.unmount)
        self.spawn(
            "dockerd.log", "dockerd", "--bridge=none", "--shutdown-timeout=3",
            f"--config-file={self.home}/daemon.json", f"--data-root={self.home}/docker",
            f"--exec-root={self.home}/exec", f"--pidfile={self.home}/pid",
            f"--host={self.environment['DOCKER_HOST']}",
        )
        until("Docker Engine runs", lambda: self.run("docker version"))

    def unmount(self):
        for line in reversed(Path("/proc/mounts").read_text().splitlines()):
            if (path := line.split()[1]).startswith(f"{self.home}/"):
                run("umount", "--lazy", path)

    def start(self, command):
        options = ["--name", self.name, "--listen", "0.0.0.0:6443"]
        self.member = self.spawn("coracle.log", self.program, *command.split(), *options)
        until(f"{self.name} runs", lambda: self.coracle("members"))

    def connect(self, is_connected):
        """The machine keeps its carrier, as it does when a wireless network drops out."""
        run("ip", "link", "set", self.name, *(["master", "hub"] if is_connected else ["nomaster"]))

    def holds_address(self):
        return f" {ADDRESS}/" in self.run("ip -o addr")


def manifest(workload, name):
    container = {"name": "main", "image": IMAGE}
    pod = {"containers": [container]}
    spec = {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
    }
    objects = [{"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec}]
    port, variables = 8080, {}
    if workload in ("guest", "replicas"):
        spec["replicas"] = 3 if workload == "replicas" else 1
        container["image"] = "coracle.dev/examples/web:v1"
        port, variables = 3000, {"DB_HOST": "db", "DB_USER": "express", "DB_PASSWORD": "correct-horse"}
    elif workload == "sqlite":
        container["image"] = "todo:v1"
    elif workload == "container":
        # The pause lets open requests finish.
        script = "trap '/busybox sleep 1; exit' INT; /busybox httpd -f -p 8080 & wait"
        container["command"] = ["/bin/sh", "-c", script]
    else:
        port, variables = 5432, {"PATH": "/postgresql", "PGDATA": "/data/db"}
        container["command"] = ["/bin/sh", "-ec", POSTGRESQL]
        container["securityContext"] = {"runAsUser": 999}
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
        spec["strategy"] = {"type": "Recreate"}
        claim = {
            "storageClassName": "replicated",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        }
        objects.append({"kind": "PersistentVolumeClaim", "spec": claim})
    container["ports"] = [{"containerPort": port}]
    container["env"] = [{"name": key, "value": value} for key, value in variables.items()]
    ports = [{"port": port, "nodePort": NODE_PORTS[workload]}]
    service = {"type": "NodePort", "selector": {"app": name}, "ports": ports}
    objects.append({"kind": "Service", "metadata": {"name": workload}, "spec": service})
    defaults = {"apiVersion": "v1", "metadata": {"name": name}}
    return "\n---\n".join(json.dumps(defaults | one) for one in objects)


class Client(threading.Thread):
    """Starts requests at a fixed rate, and repeats none. Each request to a database commits a row.

    PostgreSQL's requests share a session, so they take turns.
    """

    def __init__(self, workload, host, pause):
        super().__init__(daemon=True)
        self.workload, self.host, self.pause = workload, host, pause
        self.session = None
        self.done = threading.Event()
        self.lock = threading.Lock()
        self.reset()
        self.start()

    def reset(self):
        self.answered_at = time.monotonic()
        self.longest_gap = self.streak = self.requests = 0
        # The start, the end and the error of each failed request.
        self.failures = []

    def run(self):
        with concurrent.futures.ThreadPoolExecutor(math.ceil(2 * PATIENCE / self.pause)) as threads:
            while not self.done.wait(self.pause):
                if self.workload == "postgresql":
                    self.attempt(self.insert)
                else:
                    threads.submit(self.attempt, self.fetch)
        self.session = None

    def attempt(self, request):
        began = time.monotonic()
        try:
            request()
        except (OSError, http.client.HTTPException, struct.error) as error:
            self.session = None
            self.failures.append((began, time.monotonic(), repr(error)))
            self.streak = 0
            return
        with self.lock:
            now = time.monotonic()
            self.longest_gap = max(self.longest_gap, now - self.answered_at)
            self.answered_at = now
            self.requests += 1
            self.streak += 1

    def report(self, row, cuts):
        """Prints the result. A request that was under way at one of the cuts is not a new one."""
        new = [it for it in self.failures if not any(it[0] < cut < it[1] for cut in cuts)]
        print(
            f"{row}, {self.workload}: longest gap {self.longest_gap:.2f} s, {self.requests} responses,",
            f"{len(new)} new requests failed, and {len(self.failures) - len(new)} that were under way",
        )
        for began, ended, error in new[:5]:
            cut = max((cut for cut in cuts if cut <= began), default=began)
            print(f"  from {began - cut:.2f} to {ended - cut:.2f} s after a cut: {error}")

    def dial(self):
        return socket.create_connection((self.host, NODE_PORTS[self.workload]), PATIENCE)

    def fetch(self):
        with contextlib.closing(http.client.HTTPConnection(self.host)) as connection:
            connection.sock = self.dial()
            item = str(time.time_ns()) if self.workload == "sqlite" else None
            connection.request("POST" if item else "GET", "/", item)
            response = connection.getresponse()
            body = response.read()
            if response.status != 200:
                raise ConnectionError(body)

    def insert(self):
        if not self.session:
            self.session = self.dial().makefile("rwb")
            self.exchange(b"", b"\0\3\0\0user\0postgres\0\0")
        self.exchange(b"Q", b"INSERT INTO items VALUES (1)\0")

    def exchange(self, kind, body):
        """Sends a message of PostgreSQL's protocol, and reads up to `ReadyForQuery`."""
        self.session.write(kind + struct.pack("!I", len(body) + 4) + body)
        self.session.flush()
        while kind != b"Z":
            kind, length = struct.unpack("!cI", self.session.read(5))
            body = self.session.read(length - 4)
            if kind == b"E":
                raise ConnectionError(body)


class Cluster:
    def __init__(self, options, directory, cleanup):
        self.options, self.cleanup = options, cleanup
        self.databases = 0
        self.cuts = []
        run(*"ip link add hub address 02:00:00:00:00:fe up type bridge".split())
        run(*"ip addr add 10.77.0.254/24 dev hub".split())
        self.machines = [Machine(n, options.program, directory, cleanup) for n in (1, 2, 3)]
        root = directory / "image"
        root.mkdir()
        run("bash", "-e", Path(__file__).parent / "src/mounts/image.sh", root)
        run("cp", "/bin/busybox", root)
        redis = "/usr/bin/redis-server"
        libraries = [it for it in run("ldd", redis).split() if it.startswith("/")]
        run("cp", "--dereference", "--parents", redis, *libraries, root)
        (root / "index.html").write_text("Hello\n")
        # PostgreSQL's official image has this signal too.
        (root / "Dockerfile").write_text("FROM scratch\nCOPY . /\nSTOPSIGNAL SIGINT\n")
        for machine in self.machines:
            machine.start_engine()
        first, *others = self.machines
        first.run("docker build --tag", IMAGE, root)
        first.start("up")
        token = first.coracle("token create")
        for machine in others:
            machine.start(f"join {first.address}:6443 --token {token}")
        until("all members vote", lambda: "learner" not in first.coracle("members"))
        first.coracle("image import todo:v1", options.todo)

    def holder(self):
        return next((it for it in self.machines if it.holds_address()), None)

    def elect_holder(self):
        self.machines[0].coracle("settings --address none")
        until("the address is free", lambda: not self.holder())
        self.machines[0].coracle(f"settings --address {ADDRESS}")
        return until("the address is held", self.holder)

    def concentrate(self, witnesses=None):
        """Gives every role to one machine, and returns it."""
        # The oldest member remains the writer of a database while that gets its copies.
        victim = self.machines[0]
        victim.coracle(f"members transfer-leader {victim.name}")
        until("it holds the address", lambda: self.elect_holder() is victim)
        others = [it.name for it in self.machines if it is not victim]
        victim.run("kubectl cordon", *others)
        # No command moves the writer of a database, so each measurement gets a new one.
        victim.run(f"kubectl delete --ignore-not-found deployment sqlite-{self.databases}")
        victim.run("kubectl delete --ignore-not-found pvc", f"{DATABASE}-{self.databases}.default")
        self.databases += 1
        victim.run(f"kubectl delete pods --field-selector spec.nodeName!={victim.name}")
        for workload in self.options.workloads:
            name = f"sqlite-{self.databases}" if workload == "sqlite" else workload
            victim.coracle("apply -f -", input=manifest(workload, name))
        if witnesses:
            victim.coracle("apply --wait -f -", input=witnesses.manifest(IMAGE))
        with self.clients(pause=0.1):
            victim.run("kubectl uncordon", *others)
        if "replicas" in self.options.workloads:
            victim.run("kubectl delete --cascade=foreground deployment replicas")
            victim.coracle("apply --wait -f -", input=manifest("replicas", "replicas"))
        until("every claim has its copies", self.is_replicated)
        if witnesses or {"container", "postgresql"} & set(self.options.workloads):
            for machine in self.machines:
                until("the image is copied", lambda: machine.run("docker image inspect", IMAGE))
        time.sleep(SETTLE_SECONDS)
        claims = victim.coracle("volume list")
        assert f"{victim.name} (follower" not in claims, claims
        return victim

    def is_replicated(self):
        claims = self.machines[0].coracle("volume list").splitlines()
        return all(it.count("(follower, lag 0") == 2 for it in claims if it.startswith("default/"))

    @contextlib.contextmanager
    def clients(self, pause):
        clients = [Client(workload, ADDRESS, pause) for workload in self.options.workloads]
        until("every workload responds", lambda: all(it.streak >= 3 for it in clients))
        for client in clients:
            client.reset()
        yield clients
        for client in clients:
            client.done.set()
        for client in clients:
            client.join()

    def disconnect(self, machine):
        machine.connect(False)
        self.cuts.append(time.monotonic())

    def measure(self, row, fault):
        """Prints the outages that a fault of one machine causes, and returns that machine."""
        victim = self.concentrate()
        with self.clients(pause=0.1) as clients:
            fault(victim)
            for client in clients:
                client.streak = 0
            until("the outage ends", lambda: all(it.streak >= STREAK for it in clients))
        for client in clients:
            client.report(row, self.cuts)
        return victim

    def until_recovered(self):
        until("all nodes are ready", lambda: self.machines[0].run(
            "kubectl wait nodes --all --for=condition=Ready"))
        until("every claim has its copies", self.is_replicated)

    def stop(self):
        def down(machine):
            started = time.monotonic()
            machine.coracle("down --yes")
            print(f"coracle down: {time.monotonic() - started:.1f} s")
            machine.connect(False)

        victim = self.measure("orderly stop", down)
        victim.connect(True)
        victim.start("up")
        self.until_recovered()

    def cut(self):
        def freeze(machine):
            self.disconnect(machine)
            machine.member.send_signal(signal.SIGSTOP)

        victim = self.measure("power cut", freeze)
        victim.connect(True)
        victim.member.send_signal(signal.SIGCONT)
        self.until_recovered()

    def pods(self):
        pods = self.machines[0].objects("pods")
        return {it["metadata"]["name"] for it in pods if "deletionTimestamp" not in it["metadata"]}

    def count_events(self, reason):
        events = self.machines[0].objects("events --all-namespaces")
        return sum(it.get("count", 1) for it in events if it["reason"] == reason)

    def needless(self):
        witnesses = Witnesses(ADDRESS, "10.77.0.254")
        self.cleanup.enter_context(witnesses.counting_starts())
        holder = self.concentrate(witnesses)
        pods = self.pods()
        reasons = ["TaintManagerEviction", "VolumeFailover", "NodeNotReady", "Staying", "WriterAssigned"]
        before = {reason: self.count_events(reason) for reason in reasons}
        moves = 0
        with self.clients(pause=0.1) as clients, contextlib.ExitStack() as faults:
            faults.enter_context(witnesses.writing())
            for _ in range(self.options.loops):
                faults.callback(end, holder.spawn("loops.log", "sh", "-c", "while :; do :; done"))
            for machine in self.machines:
                # Not every kernel has netem.
                loss = "PREROUTING -i eth0 -m statistic --mode random --probability 0.02 -j DROP"
                machine.run(f"iptables -t mangle -A {loss}")
                faults.callback(machine.run, f"iptables -t mangle -D {loss}")
                machine.run("tc qdisc add dev eth0 root tbf rate 10mbit burst 16kb latency 200ms")
                faults.callback(machine.run, "tc qdisc del dev eth0 root")
            for minute in range(self.options.minutes):
                machine = self.machines[minute % len(self.machines)]
                # Each machine meets long gaps and short ones.
                gap = GAP_SECONDS[minute % len(GAP_SECONDS)]
                self.disconnect(machine)
                time.sleep(gap)
                machine.connect(True)
                time.sleep(60 - gap)
                previous, holder = holder, self.holder() or holder
                moves += holder is not previous
        for client in clients:
            client.report("gaps", self.cuts)
        print(f"{moves} moves of the address; pods that are gone: {sorted(pods - self.pods())}")
        print("Events:", {reason: self.count_events(reason) - before[reason] for reason in reasons})
        if not witnesses.report():
            sys.exit("a dropout has done harm")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="the coracle binary")
    parser.add_argument("todo", type=os.path.abspath, help="todo.wasm, built from examples/todo")
    parser.add_argument("rows", nargs="+", choices=["stop", "cut", "needless"])
    parser.add_argument("--workloads", nargs="+", choices=NODE_PORTS, default=list(NODE_PORTS))
    parser.add_argument("--minutes", type=int, default=30, help="the length of `needless`")
    parser.add_argument("--loops", type=int, default=2 * os.cpu_count(), help="its busy loops")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-u", *sys.argv, "--inside"])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="outage-") as path, contextlib.ExitStack() as cleanup:
        try:
            cluster = Cluster(options, Path(path), cleanup)
            for row in options.rows:
                getattr(cluster, row)()
            cluster.machines[0].coracle("down --all")
        except OSError:
            for log in sorted(Path(path).glob("*/coracle.log")):
                print(log, log.read_text()[-2000:], sep="\n", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
