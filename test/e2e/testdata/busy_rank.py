"""One rank of TestKilledMountUnderEightRanks. Its arguments are whether it keeps writing, and its number on the node."""

import os
import sys
import time
from pathlib import Path

mount = Path(os.environ["BENCHFS_MOUNT"])
node = os.environ["BENCHFS_NODE_RANK"]
rank = f"{node}-{sys.argv[2]}"


def note(journal, line):
    with open(journal, "a") as f:
        f.write(line + "\n")


def save(name):
    (mount / "out" / name).write_text(name)
    note("closed", name)


def read():
    with open(mount / "data/input", "rb") as f:
        os.posix_fadvise(f.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert f.read() == Path("set/input").read_bytes()


step = 0
while not os.path.exists("back"):
    read()
    try:
        if sys.argv[1] == "true":
            save(f"{rank}.{step}")
    except OSError:
        if node != "1":
            raise
    if step == 0:
        note("busy", rank)
    step += 1
    time.sleep(0.01 if node == "1" else 0.2)

read()
save(f"{rank}.last")
