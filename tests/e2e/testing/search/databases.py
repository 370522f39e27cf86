"""An operator that gives each Database a Secret and a ConfigMap. It has a bug unless it gets --fixed.

It shares a lock with a child process, so the lock is free only when both are gone.
"""

import base64
import fcntl
import json
import os
import pathlib
import ssl
import subprocess
import sys
import urllib.error
import urllib.request

lock = open("lock", "w")
fcntl.flock(lock, fcntl.LOCK_EX)
subprocess.Popen(["sleep", "120"], pass_fds=[lock.fileno()])
pathlib.Path("started").touch()

config = json.loads(pathlib.Path(os.environ["KUBECONFIG"]).read_text())
cluster = config["clusters"][0]["cluster"]
token = config["users"][0]["user"]["token"]
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.load_verify_locations(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
client = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
)


def send(path, body=None):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    data = body and json.dumps(body).encode()
    return client.open(urllib.request.Request(cluster["server"] + path, data, headers))


def create(resource, name):
    """Returns whether the object is new."""
    try:
        send(f"/api/v1/namespaces/default/{resource}", {"metadata": {"name": name}}).read()
        return True
    except urllib.error.HTTPError as error:
        if error.code != 409:
            raise
        return False


# After any error, the operator exits and is restarted.
for line in send("/apis/example.com/v1/databases?watch=true"):
    event = json.loads(line)
    if event["type"] == "ERROR":
        break
    name = event["object"]["metadata"]["name"]
    print(f"reconciling {name}")
    if create("secrets", name) or "--fixed" in sys.argv:
        create("configmaps", name)
