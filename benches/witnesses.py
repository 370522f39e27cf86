"""Programs that notice the harm of a false alarm, for the row `needless` of outage.py.

Each is a single replica with default settings, and has a client that remembers what was confirmed.
"""

import contextlib
import http.client
import itertools
import json
import socket
import socketserver
import threading
from collections.abc import Iterator
from typing import Any

UPLOAD_SERVER = r"""
/busybox mkdir -p /www/cgi-bin
echo '#!/bin/sh
[ -z "$QUERY_STRING" ] || : >"/data/$QUERY_STRING"
printf "\r\n"
[ -n "$QUERY_STRING" ] || /busybox ls /data' >/www/cgi-bin/files
/busybox chmod +x /www/cgi-bin/files
exec /busybox httpd -f -p 8080 -h /www
"""
REDIS = "exec /usr/bin/redis-server --port 8080 --protected-mode no --dir /data"
# The script reports its start to the client's machine, and then has work for a day.
SCRIPT = "/busybox nc {address} {port} </dev/null; exec /busybox sleep 86400"
SCRIPT_PORT = 7000
TIMEOUT_SECONDS = 40.0
# The client of the register gives up sooner, and sends a newer value.
RETRY_SECONDS = 0.5
PAUSE_SECONDS = 0.2
ERRORS = (OSError, http.client.HTTPException)


def manifest(name: str, image: str, script: str, volume: str, node_port: int) -> str:
    """Returns a Deployment with its Service. `volume` is `claim`, `emptyDir` or empty."""
    container: dict[str, Any] = {
        "name": "main",
        "image": image,
        "command": ["/bin/sh", "-c", f"/busybox mkdir -p /data; {script}"],
    }
    pod: dict[str, Any] = {"containers": [container]}
    labels = {"app": name}
    spec: dict[str, Any] = {
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    ports = [{"port": 8080, "nodePort": node_port}]
    objects: list[dict[str, Any]] = [
        {"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec},
        {
            "kind": "Service",
            "spec": {"type": "NodePort", "selector": labels, "ports": ports},
        },
    ]
    if volume:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        pod["volumes"] = [{"name": "data", "emptyDir": {}}]
    if volume == "claim":
        pod["volumes"] = [
            {"name": "data", "persistentVolumeClaim": {"claimName": name}}
        ]
        spec["strategy"] = {"type": "Recreate"}
        claim = {
            "storageClassName": "replicated",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "100Mi"}},
        }
        objects.append({"kind": "PersistentVolumeClaim", "spec": claim})
    defaults = {"apiVersion": "v1", "metadata": {"name": name}}
    return "\n---\n".join(json.dumps(defaults | one) for one in objects)


class Witness(threading.Thread):
    """Writes rising numbers to one program, each on a new connection."""

    volume = ""
    script = ""

    def __init__(self, name: str, host: str, port: int) -> None:
        super().__init__(daemon=True, name=name)
        self.address = (host, port)
        self.confirmed: list[int] = []
        self.done = threading.Event()

    def run(self) -> None:
        number = 0
        while not self.done.wait(PAUSE_SECONDS):
            number += 1
            with contextlib.suppress(*ERRORS):
                self.write(number)
                self.confirmed.append(number)

    def write(self, number: int) -> None:
        self.redis(f"RPUSH numbers {number}")

    def stored(self) -> set[int]:
        return {
            int(line) for line in self.redis("LRANGE numbers 0 -1") if line.isdigit()
        }

    def harm(self) -> int:
        """Returns how many confirmed writes are lost or were overwritten."""
        return len(set(self.confirmed) - self.stored())

    def redis(self, command: str, timeout: float = TIMEOUT_SECONDS) -> list[str]:
        with socket.create_connection(self.address, timeout) as connection:
            connection.sendall(f"{command}\r\nQUIT\r\n".encode())
            lines = connection.makefile().read().split()
        if len(lines) < 2 or lines[0].startswith("-") or lines[-1] != "+OK":
            raise ConnectionError(lines)
        return lines[:-1]


class Uploads(Witness):
    volume = "emptyDir"
    script = UPLOAD_SERVER

    def write(self, number: int) -> None:
        self.get(str(number))

    def stored(self) -> set[int]:
        return {int(name) for name in self.get("").split()}

    def get(self, query: str) -> bytes:
        connection = http.client.HTTPConnection(*self.address, timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request("GET", f"/cgi-bin/files?{query}")
            response = connection.getresponse()
            if response.status != 200:
                raise ConnectionError(response.status)
            return response.read()


class Queue(Witness):
    script = f"{REDIS} --save ''"


class SavedOnExit(Witness):
    volume = "claim"
    script = f"{REDIS} --save '86400 1'"


class Register(Witness):
    """Sets one value. The program records every value that it has had, in their order."""

    volume = "claim"
    script = f"{REDIS} --save '' --appendonly yes --appendfsync always"

    def write(self, number: int) -> None:
        self.redis(f"RPUSH numbers {number}", RETRY_SECONDS)

    def harm(self) -> int:
        values = [
            int(line) for line in self.redis("LRANGE numbers 0 -1") if line.isdigit()
        ]
        confirmed = set(self.confirmed)
        pairs = itertools.pairwise(values)
        overwritten = sum(1 for old, new in pairs if old in confirmed and new < old)
        return overwritten + len(confirmed - set(values))


class Witnesses:
    """All programs. `host` is the cluster's address, and `own_address` that of this machine."""

    def __init__(self, host: str, own_address: str) -> None:
        self.own_address = own_address
        self.script_starts = 0
        self.clients = [
            Uploads("uploads", host, 30090),
            Queue("queue", host, 30091),
            SavedOnExit("saved-on-exit", host, 30092),
            Register("register", host, 30093),
        ]

    def manifest(self, image: str) -> str:
        script = SCRIPT.format(address=self.own_address, port=SCRIPT_PORT)
        parts = [
            manifest(it.name, image, it.script, it.volume, it.address[1])
            for it in self.clients
        ]
        return "\n---\n".join([*parts, manifest("script", image, script, "", 30094)])

    @contextlib.contextmanager
    def counting_starts(self) -> Iterator[None]:
        def count(*_: object) -> Any:
            self.script_starts += 1

        with socketserver.TCPServer((self.own_address, SCRIPT_PORT), count) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            yield
            server.shutdown()

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        for client in self.clients:
            client.start()
        yield
        for client in self.clients:
            client.done.set()
        for client in self.clients:
            client.join()

    def report(self) -> bool:
        """Prints the harm, and returns whether there was none although every program worked."""
        is_unharmed = self.script_starts == 1
        print(f"script: started {self.script_starts} times")
        for client in self.clients:
            harm = client.harm()
            confirmed = len(client.confirmed)
            print(
                f"{client.name}: {harm} of {confirmed} confirmed writes lost or overwritten"
            )
            is_unharmed &= harm == 0 and confirmed > 0
        return is_unharmed
