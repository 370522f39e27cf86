#!/usr/bin/env python3
"""Measures the CPU time of Spin's features at a usual size and at ten times that, beside a peer.

It runs in a network namespace of its own, and needs root, Rust's target wasm32-wasip2, kubectl,
wasmtime, nginx, Redis and wrk.
"""

import argparse
import contextlib
import ctypes
import functools
import http.client
import json
import os
import re
import resource
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

GUESTS = Path(__file__).resolve().parent / "guests"
# Pods cannot reach the machine's loopback address.
REDIS_HOST = "10.77.0.1"
NODE_PORT = 30080
PEER_PORT = 8000
WAIT_SECONDS = 300
ROUNDS = 3
CLONE_NEWNET = 0x40000000
# wrk cycles through the paths after `--`.
CYCLE = """
local requests, number = {}, 0
function init(paths) for i, path in ipairs(paths) do requests[i] = wrk.format(nil, path) end end
function request() number = number % #requests + 1; return requests[number] end
"""
NGINX = f"""daemon off; master_process off; pid pid; events {{}}
http {{ access_log off; keepalive_requests 10000000; sendfile on; tcp_nopush on;
    server {{ listen 127.0.0.1:{PEER_PORT}; root site; }} }}"""


@dataclass
class Row:
    what: str
    seconds: float
    peer: str
    peer_seconds: float


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, timeout=WAIT_SECONDS)


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, http.client.HTTPException):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"waiting until {what}")


def answers(port: int, path: str) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_SECONDS)
    with contextlib.closing(connection):
        connection.request("GET", path)
        return connection.getresponse().status == 200


def children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass
class Server:
    pid: int
    port: int

    def cpu(self) -> float:
        """Includes the children that have exited, such as compilers."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")

    def until_idle(self) -> None:
        def is_idle() -> bool:
            before = self.cpu()
            time.sleep(0.5)
            threads = Path(f"/proc/{self.pid}/task").iterdir()
            is_busy = any(") R " in (it / "stat").read_text() for it in threads)
            return self.cpu() == before and not is_busy

        until("the server is idle", is_idle)

    def cost(self, *paths: str) -> float:
        """Returns the CPU time of one request, in the round that compiling disturbed least."""
        until(f"{paths[0]} is served", lambda: answers(self.port, paths[0]))
        return min(self.round(paths) for _ in range(ROUNDS))

    def round(self, paths: tuple[str, ...]) -> float:
        self.until_idle()
        before = self.cpu()
        url = f"http://127.0.0.1:{self.port}"
        load = ["wrk", "-t1", "-c4", "-d1s", "--timeout=1m", "-s", "cycle.lua", url]
        report = run(*load, "--", *paths)
        count = re.search(r"(\d+) requests in", report)
        if not count or "Non-2xx" in report or "Socket errors" in report:
            raise ChildProcessError(report)
        return (self.cpu() - before) / int(count[1])


@contextlib.contextmanager
def serving(port: int, *command: str | Path) -> Iterator[Server]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield Server(process.pid, port)
        finally:
            process.terminate()


@functools.cache
def wasmtime_cost(guest: str) -> float:
    serve = ["wasmtime", "serve", "-Scli", f"--addr=127.0.0.1:{PEER_PORT}", guest]
    with serving(PEER_PORT, *serve) as wasmtime:
        return wasmtime.cost("/")


def manifest(routes: dict[str, str], components: dict[str, str]) -> str:
    """Writes a `spin.toml`, given each route's component and each component's settings."""
    lines = ["spin_manifest_version = 2", "application.name = 'app'"]
    for route, name in routes.items():
        lines.append(f"[[trigger.http]]\nroute = '{route}'\ncomponent = '{name}'")
    lines += [f"[component.{name}]\n{text}" for name, text in components.items()]
    Path("spin.toml").write_text("\n".join(lines))
    return "spin.toml"


@dataclass
class Bench:
    program: Path
    node: Server

    @contextlib.contextmanager
    def running(self, source: str, path: str) -> Iterator[float]:
        """Yields the CPU time of the command and the node, from the import to a response."""
        self.node.until_idle()
        before = self.node.cpu() + children_cpu()
        run(self.program, "image", "import", "app", source)
        run(self.program, "apply", "-f", "pod.json")
        until("the application answers", lambda: answers(NODE_PORT, path))
        yield self.node.cpu() + children_cpu() - before
        run("kubectl", "delete", "pod", "app", "--grace-period=1")

    def interfaces(self) -> contextlib.AbstractContextManager[float]:
        guest = f"""source = 'spin.wasm'
            variables.redis = 'redis://{REDIS_HOST}'
            key_value_stores = ['default']
            sqlite_databases = ['default']
            allowed_outbound_hosts = ['redis://{REDIS_HOST}', 'http://hello.spin.internal']
            [[trigger.redis]]
            address = 'redis://{REDIS_HOST}'
            channel = 'orders'
            component = 'guest'"""
        components = {"guest": guest, "hello": "source = 'hello3.wasm'"}
        routes = {"/...": "guest", "/hello": "hello"}
        return self.running(manifest(routes, components), "/")

    def start(self, scale: int) -> Iterator[Row]:
        with self.running("hello2.wasm", "/"):
            pass
        with self.running("hello2.wasm", "/") as alone:
            pass
        names = [f"c{number}" for number in range(6 * scale)]
        components = dict.fromkeys(names, "source = 'hello2.wasm'")
        source = manifest({f"/{name}": name for name in names}, components)
        with self.running(source, "/c0") as seconds:
            yield Row(f"starting {len(names)} components", seconds, "a pod", alone)

    def routes(self, scale: int) -> Iterator[Row]:
        numbers = range(100 * scale)
        routes = {f"/api/v1/kind{number}/:id": "hello" for number in numbers}
        paths = [f"/api/v1/kind{number}/7" for number in numbers]
        source = manifest(routes, {"hello": "source = 'hello3.wasm'"})
        with self.running(source, paths[0]):
            seconds = self.node.cost(*paths)
        peer = wasmtime_cost("hello3.wasm")
        yield Row(f"a request among {len(paths)} routes", seconds, "wasmtime", peer)

    def files(self, scale: int) -> Iterator[Row]:
        for count, size in [(100 * scale, 10_000), (1, 1_000_000 * scale)]:
            shutil.rmtree("site", ignore_errors=True)
            Path("site").mkdir()
            paths = [f"/{number}.js" for number in range(count)]
            for path in paths:
                Path("site" + path).write_text(os.urandom(size // 2).hex())
            what = f"{count} files of {size // 1000} kB"
            with self.running("./site", paths[0]) as start:
                seconds = self.node.cost(*paths)
            before = children_cpu()
            run("sh", "-c", "cp -r site copy && sha256sum copy/* && rm -r copy")
            yield Row(
                f"starting {what}", start, "cp, sha256sum", children_cpu() - before
            )
            options = ["-e", "stderr", "-c", "nginx.conf", "-p", "."]
            with serving(PEER_PORT, "nginx", *options) as nginx:
                yield Row(f"a request to {what}", seconds, "nginx", nginx.cost(*paths))

    def stores(self, scale: int) -> Iterator[Row]:
        count = 100 * scale
        fill = f"""DROP TABLE IF EXISTS t; CREATE TABLE t AS
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})
            SELECT i, hex(randomblob(20)) FROM n"""
        cost = functools.cache(lambda name: self.node.cost(f"/{name}/{count}"))
        with self.interfaces():
            run(self.program, "sql", "pod/app", fill)
            until("the keys are set", lambda: answers(NODE_PORT, f"/set-2/{count}"))
            seconds = self.node.cost(f"/set-2/{scale}")
            peer_seconds = self.node.cost(f"/set-wasi/{scale}")
            yield Row(f"{scale} keys set", seconds, "wasi:keyvalue", peer_seconds)
            for what, operation, peer, peer_operation in [
                ("keys read", "get-2", "wasi:keyvalue", "get-wasi"),
                ("keys read, async", "get-3", "wasi:keyvalue", "get-wasi"),
                ("keys listed as a stream", "keys-3", "a list", "keys-2"),
                ("rows as a stream", "rows-async", "a list", "rows"),
            ]:
                yield Row(
                    f"{count} {what}", cost(operation), peer, cost(peer_operation)
                )

    def calls(self, scale: int) -> Iterator[Row]:
        count = 10 * scale
        with self.interfaces():
            seconds = self.node.cost(f"/variables/{count}")
            yield Row(f"{count} variables", seconds, "none", self.node.cost("/"))
            seconds = self.node.cost(f"/chain/{count}")
            peer = count * self.node.cost("/hello")
            yield Row(f"{count} chained requests", seconds, "from a client", peer)

    def redis(self, scale: int) -> Iterator[Row]:
        def benchmark(count: int, *command: str) -> float:
            before = children_cpu()
            run(
                "redis-benchmark",
                "-h",
                REDIS_HOST,
                "-c",
                "1",
                "-n",
                str(count),
                *command,
            )
            return (children_cpu() - before) / count

        def ask(*command: str) -> str:
            return run("redis-cli", "-h", REDIS_HOST, *command).strip()

        with self.interfaces():
            count = 10 * scale
            seconds = self.node.cost(f"/redis/{count}")
            peer = count * benchmark(5_000, "SET", "key", "v" * 100)
            yield Row(
                f"a connection, {count} commands", seconds, "redis-benchmark", peer
            )

            until("it subscribes", lambda: ask("PUBLISH", "orders", "first") == "1")
            before = self.node.cpu()
            benchmark(2_000, "PUBLISH", "orders", "m" * 1000 * scale)
            ask("PUBLISH", "orders", "")
            until("all are handled", lambda: ask("GETDEL", "receipt"))
            seconds = (self.node.cpu() - before) / 2_000
        peer = wasmtime_cost("hello2.wasm")
        yield Row(f"a trigger's message of {scale} kB", seconds, "wasmtime", peer)


ROWS = [Bench.start, Bench.routes, Bench.files, Bench.stores, Bench.calls, Bench.redis]


def prepare_directory() -> None:
    target = Path(os.environ.get("CARGO_TARGET_DIR", GUESTS / "target"))
    build = ["cargo", "build", "--quiet", "--release", "--target=wasm32-wasip2"]
    for guest in ["spin", "hello2", "hello3"]:
        run(*build, f"--manifest-path={GUESTS}/Cargo.toml", f"--example={guest}")
        shutil.copy(target / f"wasm32-wasip2/release/examples/{guest}.wasm", ".")
    Path("cycle.lua").write_text(CYCLE)
    Path("nginx.conf").write_text(NGINX)
    container = {"name": "main", "image": "app", "ports": [{"containerPort": 8080}]}
    metadata = {"name": "app", "labels": {"app": "app"}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata}
    ports = [{"port": 8080, "nodePort": NODE_PORT}]
    spec = {"type": "NodePort", "selector": {"app": "app"}, "ports": ports}
    service = pod | {"kind": "Service", "spec": spec}
    items = [pod | {"spec": {"containers": [container]}}, service]
    objects = {"apiVersion": "v1", "kind": "List", "items": items}
    Path("pod.json").write_text(json.dumps(objects))


def main() -> None:
    rows = {row.__name__: row for row in ROWS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("rows", nargs="*", help=", ".join(rows))
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory())
        stack.enter_context(contextlib.chdir(home))
        prepare_directory()
        if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
            raise PermissionError("cannot create a network namespace")
        run("ip", "link", "set", "lo", "up")
        run("ip", "address", "add", REDIS_HOST, "dev", "lo")
        os.environ |= {"HOME": home, "KUBECONFIG": f"{home}/kubeconfig"}
        redis = f"redis-server --bind {REDIS_HOST} --protected-mode no --save".split()
        stack.enter_context(serving(6379, *redis, ""))
        up = (
            "up --data-dir data --listen 127.0.0.1:6443 --docker off --host-network off"
        )
        node = stack.enter_context(serving(NODE_PORT, arguments.binary, *up.split()))
        until("the cluster is up", Path("kubeconfig").exists)
        for name in arguments.rows or rows:
            for scale in [1, 10]:
                for row in rows[name](Bench(arguments.binary, node), scale):
                    ours = f"{row.what:<36} {row.seconds * 1e6:>9.0f} µs"
                    theirs = f"{row.peer:<16} {row.peer_seconds * 1e6:>9.0f} µs"
                    ratio = row.seconds / row.peer_seconds
                    print(f"{ours}   {theirs} {ratio:>7.2f} times", flush=True)


if __name__ == "__main__":
    main()
