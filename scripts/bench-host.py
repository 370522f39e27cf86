#!/usr/bin/env python3
"""bench-host.py DIRECTORY: measures the smallest host beside Extism and bare wasmtime, on Linux.

It builds the hosts of benches/outside as a new crate in DIRECTORY, with Coracle's default features
and Cargo's default release profile. CORACLE_BENCH_EXTISM must be the path of libextism.
"""

import os
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
ROUNDS = 15
# Long enough for the node to unload the plugin's code, and for tokio's blocking threads to exit.
IDLE_SECONDS = 20
MANIFEST = f"""\
bin = [
    {{ name = "host", path = "{TOP}/benches/outside/host.rs" }},
    {{ name = "bare", path = "{TOP}/benches/outside/bare.rs" }},
]

[package]
name = "hosts"
edition = "2024"

[dependencies]
coracle = {{ path = "{TOP}/crates/coracle" }}
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}
wasmtime = {{ version = "*", default-features = false }}
wasmtime-wasi = {{ version = "*", default-features = false }}

[workspace]
"""


def build(extism):
    """Builds the hosts in the current directory, and returns their commands."""
    Path("Cargo.toml").write_text(MANIFEST)
    shutil.copy(TOP / "Cargo.lock", ".")
    shutil.copy(TOP / "rust-toolchain.toml", ".")
    subprocess.check_call(["cargo", "build", "--release", "--target-dir", "target"])
    for name in ["host", "bare"]:
        subprocess.check_call(["strip", "-o", name, f"target/release/{name}"])
    calls = TOP / "benches/src/calls"
    subprocess.check_call(["cc", "-O2", "-o", "extism", calls / "extism.c", extism, f"-Wl,-rpath,{extism.parent}"])
    return {
        "Coracle": ["./host"],
        "Extism": ["./extism", "idle", "1", calls / "extism.wat"],
        "wasmtime": ["./bare"],
    }


def cpu_seconds(pid):
    # This is the clock of clock_getcpuclockid, which also counts the threads that have exited.
    return time.clock_gettime(~pid << 3 | 2)


def status(pid, field):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))


def sample(command, idle_seconds=0):
    """Returns what a host uses, this long after its first answer."""
    # Otherwise, Extism caches compiled code in the home directory.
    environment = {**os.environ, "EXTISM_CACHE_CONFIG": ""}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as host:
        if host.stdout.readline() != b"answered\n":
            sys.exit(f"{command[0]} did not answer")
        time.sleep(idle_seconds)
        return {
            "CPU time, ms": cpu_seconds(host.pid) * 1e3,
            "resident memory, MB": status(host.pid, "VmRSS") * 1024 / 1e6,
            "without files, MB": status(host.pid, "RssAnon") * 1024 / 1e6,
            "threads": status(host.pid, "Threads"),
        }


def print_row(title, figures, peer):
    cells = "".join(f"{name:>10} {figure:5.1f}" for name, figure in figures.items())
    print(f"{title:<42}{cells}   {figures['Coracle'] / figures[peer]:.2f} times {peer}")


def measure(hosts):
    rounds = [{name: sample(command) for name, command in hosts.items()} for _ in range(ROUNDS)]
    for figure in rounds[0]["Coracle"]:
        medians = {name: statistics.median(one[name][figure] for one in rounds) for name in hosts}
        print_row(f"at the first answer: {figure}", medians, "Extism")
    idle = {name: sample(command, IDLE_SECONDS) for name, command in hosts.items()}
    for figure in ["resident memory, MB", "threads"]:
        print_row(f"idle: {figure}", {name: idle[name][figure] for name in hosts}, "Extism")
    sizes = {name: os.path.getsize(hosts[name][0]) / 1e6 for name in ["Coracle", "wasmtime"]}
    print_row("stripped binary, MB", sizes, "wasmtime")


def main():
    if len(sys.argv) != 2 or "CORACLE_BENCH_EXTISM" not in os.environ:
        sys.exit(__doc__)
    extism = Path(os.environ["CORACLE_BENCH_EXTISM"]).resolve(strict=True)
    os.makedirs(sys.argv[1], exist_ok=True)
    os.chdir(sys.argv[1])
    manifest = Path("Cargo.toml")
    if manifest.exists() and 'name = "hosts"' not in manifest.read_text():
        sys.exit(f"{sys.argv[1]} holds another crate; name a new directory")
    measure(build(extism))


if __name__ == "__main__":
    main()
