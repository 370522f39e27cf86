#!/usr/bin/env python3
"""mirror.py COPY [--anew]: makes the directory COPY equal to the working tree, without the files that git ignores.

Cargo judges a source by its modification time, and compiles the tree's path into tests. A fresh clone changes both; the copy changes neither.
A file is written only if it differs, and then gets the present time. No time ever goes back, so a reverted change is built again, too.
With `--anew` every file gets the present time.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path


def contents(path):
    """Everything that git knows of a file; None if there is no file."""
    if path.is_symlink():
        return os.readlink(path)
    return (path.stat().st_mode & 0o100, path.read_bytes()) if path.is_file() else None


copy = Path(sys.argv[1])
listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
files = {Path(name) for name in os.fsdecode(listed).split("\0") if os.path.lexists(name)}
directories = {parent for file in files for parent in file.parents}
# Cargo watches only the settings that clippy has read, so it would miss a new file of them.
anew = "--anew" in sys.argv[2:] or any(file.name.endswith("clippy.toml") and not (copy / file).exists() for file in files)

# Children come before their directory. A removal renews the directory's time, which `rerun-if-changed` notices.
for path in sorted(copy.rglob("*"), reverse=True):
    name = path.relative_to(copy)
    if path.is_dir() and not path.is_symlink():
        if name not in directories:
            path.rmdir()
    elif anew or name not in files or contents(path) != contents(name):
        path.unlink()

missing = [file for file in files if not os.path.lexists(copy / file)]
for file in missing:
    (copy / file).parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(file, copy / file, follow_symlinks=False)
print(f"{len(missing)} of {len(files)} files are new in {copy}")
