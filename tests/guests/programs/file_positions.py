"""Shows how wasi-libc loses the position in a file on WASI 0.2."""
import sqlite3
from pathlib import Path


def alternate(seek):
    Path("/tmp/file").write_text("aabbcc")
    with open("/tmp/file", "r+b", buffering=0) as file:
        file.write(b"11")
        file.read(2)
        if seek:
            file.seek(4)
        file.write(b"22")
    return Path("/tmp/file").read_text()


def journal():
    Path("/tmp/journal").write_text("entry")
    with open("/tmp/journal", "a+") as file:
        file.seek(0)
        return file.read()


def survives(spill, rows):
    """Changes every other page and then the rest, so that spills and reads alternate."""
    path = f"/tmp/{spill}-{rows}.db"
    db = sqlite3.connect(path)
    db.executescript("PRAGMA synchronous=OFF; CREATE TABLE t (done, filler)")
    db.executemany("INSERT INTO t VALUES (0, zeroblob(3000))", [()] * rows)
    db.commit()
    db.executescript(f"PRAGMA cache_size=20; PRAGMA cache_spill={spill}; PRAGMA shrink_memory")
    for row in [*range(1, rows + 1, 2), *range(2, rows + 1, 2)]:
        db.execute("UPDATE t SET done = 1 WHERE rowid = ?", [row])
    db.commit()
    db.execute("PRAGMA shrink_memory")
    done = db.execute("SELECT rowid FROM t WHERE done").fetchall()
    db.close()
    return done == [(row,) for row in range(1, rows + 1)]


def show():
    print(alternate(seek=False), alternate(seek=True), repr(journal()))
    for spill in ["ON", "OFF"]:
        intact = all(survives(spill, rows) for rows in range(30, 42))
        print(f"cache_spill={spill}:", "intact" if intact else "damaged", flush=True)
