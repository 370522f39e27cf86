"""Makes the same random calls in two directories, and fails at the first different result.

Arguments: a seed, the number of calls, and the directories.
"""

import fcntl
import hashlib
import mmap
import os
import random
import stat
import sys

NAMES = ["a", "b", "c", "d", "d/a", "d/b", "d/d", "d/d/a"]
SIZE_MAX = 300_000


def described(found):
    """The parts of `stat` on which file systems agree."""
    if stat.S_ISDIR(found.st_mode):
        return found.st_mode
    return found.st_mode, found.st_nlink, found.st_size


def digest(file):
    return hashlib.sha256(os.pread(file, 1 << 24, 0)).hexdigest()


def write_mapped(file, offset, data):
    size = os.fstat(file).st_size
    if size > 0:
        with mmap.mmap(file, size) as memory:
            start = offset % size
            memory[start : start + len(data)] = data[: size - start]
            memory.flush()


def allocate(file, offset):
    # The C library cannot stand in for `fallocate` if the descriptor appends.
    if not fcntl.fcntl(file, fcntl.F_GETFL) & os.O_APPEND:
        os.posix_fallocate(file, offset, 10_000)


def is_locked_for_others(path):
    with open(path, "rb") as first, open(path, "rb") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        try:
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def date(path, nanoseconds):
    os.utime(path, ns=(nanoseconds, nanoseconds))
    return os.stat(path).st_mtime_ns


def call(rng, root, held):
    """Draws one call, and returns its name and its result. `held` has the open files."""
    path = os.path.join(root, rng.choice(NAMES))
    target = rng.choice(NAMES)
    other = os.path.join(root, target)
    offset = rng.randrange(SIZE_MAX)
    data = rng.randbytes(rng.choice([1, 100, 4096, SIZE_MAX]))
    slot = rng.randrange(len(held))
    flags = rng.choice([0, os.O_TRUNC, os.O_EXCL, os.O_APPEND, os.O_DSYNC])
    file = held[slot]

    def reopen():
        held[slot] = os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o644)
        os.close(file)

    calls = {
        "open": reopen,
        "write": lambda: os.write(file, data),
        "pwrite": lambda: os.pwrite(file, data, offset),
        "mmap": lambda: write_mapped(file, offset, data),
        "truncate": lambda: os.ftruncate(file, offset),
        "fallocate": lambda: allocate(file, offset),
        "fsync": lambda: os.fsync(file),
        "read": lambda: digest(file),
        "fstat": lambda: described(os.fstat(file)),
        "lstat": lambda: described(os.lstat(path)),
        "mkdir": lambda: os.mkdir(path),
        "rmdir": lambda: os.rmdir(path),
        "unlink": lambda: os.unlink(path),
        "rename": lambda: os.rename(other, path),
        "link": lambda: os.link(other, path),
        "symlink": lambda: os.symlink(target, path),
        "readlink": lambda: os.readlink(path),
        "list": lambda: sorted(os.listdir(os.path.dirname(path))),
        "chmod": lambda: os.chmod(path, 0o700 | offset % 0o100),
        "utime": lambda: date(path, offset * 1_000_000_000),
        "flock": lambda: is_locked_for_others(path),
    }
    name = rng.choice([*calls, "open", "open", "pwrite", "read", "mkdir"])
    try:
        return name, calls[name]()
    except OSError as error:
        return name, os.strerror(error.errno)


def results(seed, count, root):
    rng = random.Random(seed)
    held = [os.open(os.path.join(root, name), os.O_RDWR | os.O_CREAT, 0o644) for name in "abc"]
    os.makedirs(os.path.join(root, "d/d"))
    return [call(rng, root, held) for _ in range(count)]


def main():
    seed, count, *roots = sys.argv[1:]
    expected, found = (results(int(seed), int(count), root) for root in roots)
    for number, pair in enumerate(zip(expected, found)):
        assert pair[0] == pair[1], f"call {number} of seed {seed}: {pair}"


main()
