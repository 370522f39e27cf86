#!/usr/bin/env python3
"""Prints the public API of the crate `coracle`, and fails if it has a type that users cannot name.

    scripts/public-api.py >crates/coracle/public-api.txt

The lines are the declarations on rustdoc's pages. cargo-public-api reads rustdoc's JSON instead, which
omits the contents of whatever comes from another crate. That is most of this API.
"""

import html
import os
import re
import subprocess
import sys
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
# rustdoc links to the facade's page of a type if there is one, and otherwise to the type's own crate.
INTERNAL_TYPE = re.compile(r'title="\w+ (coracle_\w+::[\w:]+)"')
UNSTABLE_TRAITS = re.compile(r"Freeze|UnwindSafe|UnsafeUnpin|StructuralPartialEq")


def document():
    target = Path(os.environ.get("CARGO_TARGET_DIR", TOP / "target")).resolve() / "documentation"
    command = ["cargo", "rustdoc", "--locked", "--package=coracle", "--all-features", f"--target-dir={target}"]
    command += ["--", "-Zunstable-options"]
    for manifest in sorted([*TOP.glob("crates/*/Cargo.toml"), *TOP.glob("crates/*/*/Cargo.toml")]):
        command.append(f"--extern-html-root-url=coracle_{manifest.parent.name.replace('-', '_')}=internal")
    subprocess.run(command, cwd=TOP, env={**os.environ, "RUSTC_BOOTSTRAP": "coracle"}, check=True)
    return target / "doc/coracle"


def text(markup):
    markup = re.sub(r"<summary.*?</summary>|ⓘ", "", markup)
    markup = re.sub(r'</div>|<div class="where">', " ", markup)
    return html.unescape(re.sub(r"<[^>]*>", "", markup))


def line(markup):
    return " ".join(text(markup).split()).replace("( ", "(").replace(", )", ")").rstrip(",")


def headers(markup, levels):
    return re.findall(rf'<h[{levels}] class="code-header">(.*?)</h\d>', markup, re.S)


def print_item(name, page):
    """Prints an item, and returns the internal types in its signatures."""
    parts = re.split(r'<h2 id="([\w-]+)" class="section-header"', page)
    sections = dict(zip(parts[1::2], parts[2::2]))
    declaration = re.search(r'<pre class="rust item-decl">(.*?)</pre>', page, re.S)[1]
    # The page of an alias repeats the methods of the aliased type.
    if "aliased-type" in sections:
        sections = {}
    methods = headers(sections.get("implementations", ""), "34")
    traits = []
    for section in "trait-implementations", "synthetic-implementations", "foreign-impls", "implementors":
        traits += headers(sections.get(section, ""), "3")
    # Users cannot reach a conversion from an internal type.
    traits = sorted(line(it) for it in traits if not INTERNAL_TYPE.search(it) and not UNSTABLE_TRAITS.search(it))
    plain = [it for it in traits if re.fullmatch(r"impl(<[^:]*>)? !?\w+ for [^:]*", it) and "implementors" not in sections]

    print(f"// coracle::{name}")
    print(*(it.rstrip() for it in text(declaration).splitlines() if it.strip()), sep="\n")
    if plain:
        print("impl", ", ".join(it.split(" for ")[0].split()[-1] for it in plain))
    for signature in [it for it in traits if it not in plain] + [line(it) for it in methods]:
        if not re.fullmatch(r"impl \w+", signature):
            print(signature)
    print()
    return INTERNAL_TYPE.findall(declaration + "".join(methods))


def print_api(pages):
    problems = []
    for index in sorted(pages.rglob("index.html")):
        for export in re.findall(r"<code>(pub use .*?)</code>", index.read_text()):
            print(line(export), end="\n\n")
    items = re.findall(r'<li><a href="([^"#]+)">([\w:]+)</a>', (pages / "all.html").read_text())
    for path, name in sorted(items, key=lambda item: item[1]):
        internal = print_item(name, (pages / path).read_text())
        problems += [f"{name} mentions {it}, which is not exported" for it in sorted(set(internal))]
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    print_api(document())
