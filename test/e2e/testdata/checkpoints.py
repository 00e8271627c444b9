"""Publishes checkpoints in common styles that survive a kill on a local disk, and checks a copy of them.

write DIR PAUSE  continues after the last checkpoints, forever
check DIR        prints the newest step that all styles have, and fails if a checkpoint only looks complete
"""
import glob
import itertools
import os
import shutil
import sys
import time

SIZES = (100, 200_000, 1_500_000)


def put(name, data):
    with open(name, "wb") as f:
        f.write(data)


def shard(step, size):
    return step.to_bytes(4, "big") * (size // 4)


def save(prefix, step):
    os.makedirs(os.path.dirname(prefix), exist_ok=True)
    for i, size in enumerate(SIZES):
        put(f"{prefix}shard-{i}", shard(step, size))


def load(prefix):
    shards = [open(f"{prefix}shard-{i}", "rb").read() for i in range(len(SIZES))]
    step = int.from_bytes(shards[0][:4], "big")
    assert shards == [shard(step, size) for size in SIZES], f"{prefix} is mixed or cut short"
    return step


def parse_step(name):
    return int(os.path.basename(name).removeprefix("step")[:6])


def remove_old(style, step):
    """Unpublishes each checkpoint before it removes the shards."""
    for old in sorted(glob.glob(f"{style}/*[0-9]*")):  # "done" precedes "shard"
        if parse_step(old) <= step - 2:
            discard(old)


def discard(name):
    shutil.rmtree("trash", ignore_errors=True)
    if os.path.isdir(name):
        os.rename(name, "trash")
        shutil.rmtree("trash")
    elif os.path.exists(name):
        os.remove(name)


def write(pause):
    log = open("train.log", "a", buffering=1)
    used = [parse_step(name) for name in glob.glob("*/*[0-9][0-9]*")]
    for step in itertools.count(max(used, default=0) + 1):
        name = f"{step:06}"
        save(f"marker/{name}/", step)
        put(f"marker/{name}/done", b"")
        save(f"flat/{name}.", step)
        put(f"flat/{name}.done", b"")
        save("renamed/tmp/", step)
        os.rename("renamed/tmp", f"renamed/{name}")
        save(f"link/{name}/", step)
        assert os.system(f"ln -sfn {name} link/new && mv -T link/new link/latest") == 0
        save(f"pointer/step{name}/", step)
        put("pointer/new", f"step{name}".encode())
        os.rename("pointer/new", "pointer/latest")
        save("swapped/tmp/", step)
        if os.path.exists("swapped/last"):
            discard("swapped/old")
            os.rename("swapped/last", "swapped/old")
        os.rename("swapped/tmp", "swapped/last")
        slot, other = sorted(["slots/A/", "slots/B/"], key=lambda d: load(d) if os.path.exists(d + "done") else 0)
        discard(slot)
        save(slot, step)
        if os.path.isdir(other):
            put(other + "evaluation", b"late")
        put(slot + "done", b"")
        for style in "marker", "flat", "renamed", "link", "pointer":
            remove_old(style, step)
        print("step", step, file=log)
        print("checkpointed", end=" ", flush=True)
        time.sleep(pause)


def check():
    def published(pattern):
        return [name + "/" for name in glob.glob(pattern)]

    styles = [
        [name[:-4] for name in glob.glob("marker/*/done")],
        [name[:-4] for name in glob.glob("flat/*.done")],
        published("renamed/[0-9]*"),
        published("link/latest"),
        [f"pointer/{open(name).read()}/" for name in glob.glob("pointer/latest")],
        published("swapped/last") or published("swapped/old"),
        [d for d in published("slots/?") if os.path.exists(d + "done")],
    ]
    print("complete", min(max(map(load, found), default=0) for found in styles), flush=True)


os.chdir(sys.argv[2])
check()
if sys.argv[1] == "write":
    write(float(sys.argv[3]))
