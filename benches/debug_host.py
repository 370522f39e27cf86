#!/usr/bin/env python3
"""debug_host.py DIRECTORY: the CPU time of deploying a plugin in a debug build, on Linux.

It builds one host in DIRECTORY with the profile of the guide to plugins, and one without the table
that optimizes the compilers. The two then take turns.
"""

import os
import re
import resource
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

TOP = Path(__file__).resolve().parent.parent
ROUNDS = 3
# A host that uses less than a hundredth of this time has finished its optimization.
QUIET_SECONDS = 2
QUIET_CHECKS_MAX = 300
MANIFEST = f"""\
bin = [{{ name = "deploy", path = "{TOP}/benches/outside/deploy.rs" }}]

[package]
name = "deploy"
edition = "2024"

[dependencies]
coracle = {{ path = "{TOP}/crates/coracle" }}
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}

[workspace]

"""


class Cost(NamedTuple):
    """The CPU seconds of a host from its start."""

    answered: float
    optimized: float


def cargo_build(*arguments: str | Path) -> float:
    """Builds, and returns the CPU seconds that it took."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.check_call(["cargo", "build", "--target-dir", "target", *arguments])
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def build_host(name: str, profile: str) -> None:
    Path("Cargo.toml").write_text(MANIFEST + profile)
    seconds = cargo_build("--timings")
    print(f"building the host {name}: {seconds:.0f} s of CPU time", flush=True)
    shutil.copy("target/debug/deploy", name)


def cpu_seconds(pid: int) -> float:
    # This is the clock of clock_getcpuclockid, which also counts the threads that have exited.
    return time.clock_gettime(~pid << 3 | 2)


def deploy(host: str, plugin: Path) -> Cost:
    command = [f"./{host}", str(plugin)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        if not process.stdout or process.stdout.readline() != b"answered\n":
            sys.exit(f"the host {host} did not answer")
        answered = used = cpu_seconds(process.pid)
        for _ in range(QUIET_CHECKS_MAX):
            time.sleep(QUIET_SECONDS)
            before, used = used, cpu_seconds(process.pid)
            if used - before < QUIET_SECONDS / 100:
                return Cost(answered, used)
    sys.exit(f"the host {host} does not become idle")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    os.makedirs(sys.argv[1], exist_ok=True)
    os.chdir(sys.argv[1])
    manifest = Path("Cargo.toml")
    if manifest.exists() and 'name = "deploy"' not in manifest.read_text():
        sys.exit(f"{sys.argv[1]} holds another crate; name a new directory")
    for file in ["Cargo.lock", "rust-toolchain.toml"]:
        shutil.copy(TOP / file, ".")

    guests = TOP / "benches/guests/Cargo.toml"
    cargo_build(
        "--manifest-path",
        guests,
        "--release",
        "--target=wasm32-wasip2",
        "--example=indent",
    )
    plugin = Path("target/wasm32-wasip2/release/examples/indent.wasm")
    guide = (TOP / "docs/guides/embedding.md").read_text()
    dependencies, compilers = re.findall(
        r"^\[profile\..*\n(?:\w.*\n)+", guide, re.MULTILINE
    )
    build_host("plain", dependencies)
    build_host("guide", dependencies + compilers)

    rounds = [(deploy("guide", plugin), deploy("plain", plugin)) for _ in range(ROUNDS)]
    print(f"a plugin of {plugin.stat().st_size // 1000} KB")
    for index, moment in enumerate(Cost._fields):
        ours, plain = (
            statistics.median(cost[index] for cost in costs) for costs in zip(*rounds)
        )
        print(
            f"until {moment}: {ours:.2f} s, beside {plain:.2f} s; ratio {ours / plain:.2f}"
        )


if __name__ == "__main__":
    main()
