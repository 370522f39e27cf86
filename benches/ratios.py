#!/usr/bin/env python3
"""ratios.py [FILE...]: reads the output of benchmarks, updates their rows in README.md, and draws ratios.svg. Other rows stay."""
import fileinput
import math
import re
import sys
from html import escape
from pathlib import Path

HERE = Path(__file__).parent
OLD, PAIR = "23bc888", "etcd and kube-apiserver"
# Subject, peer, target, command, and a pattern in which # stands for the ratio. Behind "1/" the output has its inverse.
ROWS = [
    ("a test server's start", PAIR, 10, "envtest", "every 2 ms: Coracle is faster#"),
    ("the same, as envtest polls", PAIR, 10, "envtest", "as by envtest: Coracle is faster#"),
    ("a run of the search, on two threads", "a start of both", 100, "search.sh FOLDER", "of a start: all processors#"),
    ("the same with mimalloc", "a start of both", 100, "search.sh FOLDER", "of a start: .*?with mimalloc#"),
    ("a run of the search, on one thread", "a start of both", None, "search.sh FOLDER", "of a start: .*?one thread#"),
    ("a test: an idle hour of three members*", OLD, 20, "outside.sh", "idle_hour, first.*?# times"),
    ("a test: hello.wasm, first run*", OLD, 2, "outside.sh", "hello_on_one, first.*?# times"),
    ("a test: hello.wasm, second run*", OLD, 10, "outside.sh", "hello_on_one, second.*?# times"),
    ("a test: the same on three members*", OLD, 30, "outside.sh", "hello_on_three, second.*?# times"),
    ("a test: an hour of crash loop*", OLD, 2, "outside.sh", "crash_loop, first.*?# times"),
    ("a test: start and stop*", OLD, 2, "outside.sh", "start_and_stop, first.*?# times"),
    ("requests to a service of WASI 0.2", "wasmtime serve", 1, "wasm-http", "beside wasmtime serve, 0.2#"),
    ("requests to a service of WASI 0.3", "wasmtime serve", 1, "wasm-http", "beside wasmtime serve, 0.3#"),
    ("requests to a service of WASI 0.2", "native axum", 0.4, "wasm-http", "0.2 beside a native server#"),
    ("requests to a service of WASI 0.3", "native axum", 0.6, "wasm-http", "0.3 beside a native server#"),
    ("requests through the Ingress*", "nginx", 1.5, "wasm-ingress", "the Ingress beside nginx#"),
    ("a guest calls its host*", "bare wasmtime", 0.77, "calls", "1/the same in Coracle, beside that#"),
    ("the host calls an export*", "bare wasmtime", 0.33, "calls", "1/time beside bare wasmtime#"),
    ("the host calls an export*", "HTTP in the process", 10, "calls", "second, beside the proxy#"),
    ("requests through a Service's port", "HAProxy", 0.8, "network-proxy", "32 connections: HAProxy.*?beside HAProxy#"),
    ("new connections through it", "HAProxy", 0.8, "network-proxy", "8 at a time: HAProxy.*?beside HAProxy#"),
    ("writes to three members, 1 client", "etcd", 1, "members-writes", "fsync, 3 members, 1 clients.*?ratio#"),
    ("writes to three members, 64 clients", "etcd", 1, "members-writes", "fsync, 3 members, 64 clients.*?ratio#"),
    ("the start of 100 container pods", "200 calls of docker run", 1, "containers-many", "1/`docker run`.*?ratio#"),
    ("a fake pod until Ready*", OLD, 1, "compare", "1/a fake pod until Ready.*?ratio#"),
    ("the same with an unrelated policy*", OLD, 1.43, "compare", "1/unrelated policy and webhook.*?ratio#"),
    ("a create of a ConfigMap*", OLD, 1, "compare", "1/a create of a 1 KiB ConfigMap.*?ratio#"),
    ("a get of a ConfigMap*", OLD, 1, "compare", "1/a get of it.*?ratio#"),
]
HEAD = "| subject | beside | times as fast | target | command |\n| --- | --- | --- | --- | --- |\n"


def measured(pattern, output):
    """The last ratio that the output has for a row."""
    found = re.findall(pattern.removeprefix("1/").replace("#", r" +([0-9.]+)"), output, re.DOTALL)
    return float(f"{float(found[-1]) ** (-1 if pattern.startswith('1/') else 1):.3g}") if found else None


def chart(bars):
    """Bars on a logarithmic axis from 0.05 to 1,000. They begin at the peer's speed."""
    def x(ratio):
        return round(520 + 100 * math.log10(min(max(ratio, 0.05), 1000)))

    bottom = 30 + 18 * len(bars)
    yield f'<svg xmlns="http://www.w3.org/2000/svg" width="860" height="{bottom + 6}" font-family="sans-serif" font-size="11">'
    yield '<rect width="100%" height="100%" fill="white"/>'
    for ratio in (0.1, 1, 10, 100, 1000):
        yield f'<path d="M{x(ratio)} 24V{bottom}" stroke="#ccc"/><text x="{x(ratio)}" y="17" text-anchor="middle">{ratio}×</text>'
    for index, (label, ratio) in enumerate(bars):
        y, colour = 39 + 18 * index, "#2166ac" if ratio >= 1 else "#d6604d"
        yield (f'<text x="380" y="{y + 4}" text-anchor="end">{escape(label)}</text>'
               f'<path d="M{x(1)} {y}H{x(ratio)}" stroke="{colour}" stroke-width="12"/>'
               f'<text x="{x(max(ratio, 1)) + 5}" y="{y + 4}">{ratio:g}</text>')
    yield "</svg>\n"


output, page = "".join(fileinput.input(encoding="utf-8")), (HERE / "README.md").read_text("utf-8")
if not any(measured(row[-1], output) for row in ROWS):
    sys.exit("error: the input has no ratio of the table; is the peer installed?")
table, bars = HEAD, []
for subject, peer, target, command, pattern in ROWS:
    start = f"| {subject} | {peer} |"
    if ratio := measured(pattern, output) or measured(re.escape(start) + "#", page):
        verdict = f"{target}, **missed**" if target and ratio < target else target or ""
        table += f"{start} {ratio:g} | {verdict} | `{'benches/' if '.sh' in command else 'bench '}{command}` |\n"
        bars.append((f"{subject}, beside {peer}", ratio))
(HERE / "README.md").write_text(re.sub(re.escape(HEAD) + r"(\|.*\n)*", table, page), "utf-8")
(HERE / "ratios.svg").write_text("\n".join(chart(bars)), "utf-8")
