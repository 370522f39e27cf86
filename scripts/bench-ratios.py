#!/usr/bin/env python3
"""bench-ratios.py [FILE...]: reads the output of benchmarks, updates their rows in docs/performance.md, and draws docs/ratios.svg."""
import fileinput
import math
import re
import sys
from html import escape
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent / "docs"
# The operation, the peer, the command, and a pattern in which # stands for the ratio. A leading "1/" means that the output has its inverse.
ROWS = [
    ("starting a test API server", "etcd and kube-apiserver", "bench envtest", "every 2 ms: Coracle is faster#"),
    ("the same, polled as envtest does", "etcd and kube-apiserver", "bench envtest", "as by envtest: Coracle is faster#"),
    ("API requests for ConfigMaps, 32 clients*", "etcd and kube-apiserver", "bench api-requests", "or delete, 32 at a time.*?ratio#"),
    ("the same, 1 client*", "etcd and kube-apiserver", "bench api-requests", "or delete, 1 at a time.*?ratio#"),
    ("a page in Rust, reused instances*", "wasmtime serve", "bench wasm-pages", "1/Rust, reused instances: CPU time beside wasmtime serve#"),
    ("a page in Python, reused instances*", "wasmtime serve", "bench wasm-pages", "1/Python, reused instances: CPU time beside wasmtime serve#"),
    ("a page in Rust, new instances*", "wasmtime serve", "bench wasm-pages", "1/Rust, new instances: CPU time beside wasmtime serve#"),
    ("a page in Python, new instances*", "wasmtime serve", "bench wasm-pages", "1/Python, new instances: CPU time beside wasmtime serve#"),
    ("a page from SQLite, one member*", "native axum and rusqlite", "bench wasm-sqlite", "1/one member: CPU time beside native#"),
    ("the same on three, at the writer*", "native axum and rusqlite", "bench wasm-sqlite", "1/the writer's: CPU time beside native#"),
    ("the same at another member*", "native axum and rusqlite", "bench wasm-sqlite", "1/on another: CPU time beside native#"),
    ("a guest's insert in a transaction*", "sqlite3", "bench wasm-sqlite", "1/in a transaction: CPU time beside sqlite3#"),
    ("its query of one row*", "sqlite3", "bench wasm-sqlite", "1/of one row: CPU time beside sqlite3#"),
    ("twenty reads of SQLite, on a member that neither leads nor writes*", "Coracle 70693264", "bench wasm-reads", "1/of SQLite: CPU time beside the earlier binary#"),
    ("the same from the key-value store*", "Coracle 70693264", "bench wasm-reads", "1/key-value store: CPU time beside the earlier binary#"),
    ("a guest's GET to a pod on another member*", "two wasmtime processes", "bench wasm-neighbors", "1/on another member: CPU time beside wasmtime#"),
    ("a stream between guests of WASI 0.2, one node*", "two wasmtime processes", "bench wasm-neighbors", "1/0.2, on one node: CPU time beside wasmtime#"),
    ("the same on two nodes*", "two wasmtime processes", "bench wasm-neighbors", "1/0.2, on two nodes: CPU time beside wasmtime#"),
    ("a stream between guests of WASI 0.3, one node*", "two wasmtime processes", "bench wasm-neighbors", "1/0.3, on one node: CPU time beside wasmtime#"),
    ("that stream on two nodes*", "two wasmtime processes", "bench wasm-neighbors", "1/0.3, on two nodes: CPU time beside wasmtime#"),
    ("applying 1,000 ConfigMaps*", "Coracle 70693264", "bench apply", "1/ConfigMaps: CPU time beside the earlier binary#"),
    ("applying 1,000 Ingresses*", "Coracle 70693264", "bench apply", "1/Ingresses: CPU time beside the earlier binary#"),
    ("coracle status with 10,000 pods*", "kubectl get pods", "bench overview", "1/status: CPU time beside kubectl get pods#"),
    ("coracle list with them*", "kubectl get pods", "bench overview", "1/list: CPU time beside kubectl get pods#"),
    ("requests to a WASI 0.2 service*", "wasmtime serve", "bench wasm-http", "beside wasmtime serve, 0.2#"),
    ("requests to a WASI 0.3 service*", "wasmtime serve", "bench wasm-http", "beside wasmtime serve, 0.3#"),
    ("requests to a WASI 0.2 service*", "native axum", "bench wasm-http", "0.2 beside a native server#"),
    ("requests to a WASI 0.3 service*", "native axum", "bench wasm-http", "0.3 beside a native server#"),
    ("requests through the Ingress*", "nginx", "bench wasm-ingress", "the Ingress beside nginx#"),
    ("requests for a static file of 10 KiB*", "nginx", "bench wasm-files", "the file server beside nginx#"),
    ("a guest calls its host*", "bare wasmtime", "bench calls", "1/the same in Coracle, beside that#"),
    ("the host calls an export*", "bare wasmtime", "bench calls", "1/time beside bare wasmtime#"),
    ("the host calls an export*", "Extism", "bench calls", "1/in Extism [0-9.]+, reused.*?beside that#"),
    ("the same with a new instance*", "Extism", "bench calls", "1/in Extism [0-9.]+, new.*?beside that#"),
    ("an initialized Rust plugin, new instance*", "bare wasmtime", "bench plugins-new", "1/Rust, initialized.*?beside that#"),
    ("a Rust plugin, reused instance*", "bare wasmtime", "bench plugins-reused", "1/Rust, a reused.*?beside that#"),
    ("a Python plugin, reused instance*", "bare wasmtime", "bench plugins-reused", "1/reused instance: Transform.*?beside that#"),
    ("deploying a plugin in a debug host, with the guide's profile*", "its first table alone", "benches/debug_host.py", "1/until optimized.*?ratio#"),
    ("requests through a Service's port", "HAProxy", "bench network-proxy", "32 connections: HAProxy.*?beside HAProxy#"),
    ("new connections to a Service's port", "HAProxy", "bench network-proxy", "8 at a time: HAProxy.*?beside HAProxy#"),
    ("Redis requests between containers*", "Docker Compose", "bench containers-neighbors", "1/Redis request between containers.*?ratio#"),
    ("a stream between containers", "Docker Compose", "bench containers-neighbors", "a stream between containers.*?ratio#"),
    ("writes to three members, 1 client", "etcd", "bench members-writes", "fsync, 3 members, 1 clients.*?ratio#"),
    ("writes to three members, 64 clients", "etcd", "bench members-writes", "fsync, 3 members, 64 clients.*?ratio#"),
    ("SQLite commits, 1 client", "etcd", "bench volumes-commits", "etcd's writes of 1 KiB, 1 clients.*?ratio#"),
    ("SQLite commits, 32 clients", "etcd", "bench volumes-commits", "etcd's writes of 1 KiB, 32 clients.*?ratio#"),
    ("pgbench on a replicated claim, 1 client", "a local claim", "bench mounts", "pgbench through FUSE.*?ratio#"),
    ("untar of 1,000 files on it, as root", "a local claim", "bench mounts", "untar of 1,000.*?ratio#"),
    ("writing 1 GiB to it", "a local claim", "bench volumes-files", "writing 1 GiB.*?ratio#"),
    ("reading that for the second time", "a local claim", "bench volumes-files", "reading 1 GiB.*?ratio#"),
    ("writing 256 MiB to it*", "a local claim", "bench volumes-costs", "1/CPU time for 256 MiB.*?ratio#"),
    ("2,000 small syncs on it*", "a local claim", "bench volumes-costs", "1/2,000 small syncs.*?ratio#"),
    ("writing 256 MiB to it*", "Coracle 70693264", "bench volumes-costs", "1/CPU time for 256 MiB.*?beside that#"),
    ("2,000 small syncs on it*", "Coracle 70693264", "bench volumes-costs", "1/2,000 small syncs.*?beside that#"),
    ("writing its eighth GiB*", "its first", "bench volumes-growth", "1/the eighth beside the first#"),
    ("its handover with 40,000 files*", "an empty claim", "bench mounts", "1/handover with 40,000.*?ratio#"),
]
HEAD = "| operation | compared with | times as fast | command |\n| --- | --- | --- | --- |\n"


def measured(pattern, output):
    """The last ratio that the output has for a row."""
    found = re.findall(pattern.removeprefix("1/").replace("#", r" +([0-9.]+)"), output, re.DOTALL)
    return float(f"{float(found[-1]) ** (-1 if pattern.startswith('1/') else 1):.2g}") if found else None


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
        y, color = 39 + 18 * index, "#2166ac" if ratio >= 1 else "#d6604d"
        yield (f'<text x="380" y="{y + 4}" text-anchor="end">{escape(label)}</text>'
               f'<path d="M{x(1)} {y}H{x(ratio)}" stroke="{color}" stroke-width="12"/>'
               f'<text x="{x(max(ratio, 1)) + 5}" y="{y + 4}">{ratio:g}</text>')
    yield "</svg>\n"


output, page = "".join(fileinput.input(encoding="utf-8")), (DOCS / "performance.md").read_text("utf-8")
if not any(measured(row[-1], output) for row in ROWS):
    sys.exit("error: the input has no ratio of the table; is the peer installed?")
table, bars = HEAD, []
for subject, peer, command, pattern in ROWS:
    start = f"| {subject} | {peer} |"
    if ratio := measured(pattern, output) or measured(re.escape(start) + "#", page.partition("\n### ")[0]):
        table += f"{start} {ratio:g} | `{command}` |\n"
        bars.append((f"{subject}, vs. {peer}", ratio))
(DOCS / "performance.md").write_text(re.sub(re.escape(HEAD) + r"(\|.*\n)*", table, page), "utf-8")
(DOCS / "ratios.svg").write_text("\n".join(chart(bars)), "utf-8")
