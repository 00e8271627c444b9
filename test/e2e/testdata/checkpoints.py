"""Publishes checkpoints in every common style, and checks a copy of them.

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
    """Removes the shards before the marker, and takes its time."""
    for old in sorted(glob.glob(f"{style}/*[0-9]*"), reverse=True):
        if parse_step(old) <= step - 2:
            for name in sorted(glob.glob(old + "/*"), reverse=True):
                os.remove(name)
                time.sleep(0.005)
            (os.rmdir if os.path.isdir(old) else os.remove)(old)


def write(pause):
    log = open("train.log", "a", buffering=1)
    used = [parse_step(name) for name in glob.glob("*/*[0-9]*")]
    for step in itertools.count(max(used, default=0) + 1):
        name = f"{step:06}"
        save(f"marker/{name}/", step)
        put(f"marker/{name}/done", b"")
        save(f"flat/{name}.", step)
        put(f"flat/{name}.done", b"")
        save("renamed/tmp/", step)
        os.rename("renamed/tmp", f"renamed/{name}")
        save(f"link/{name}/", step)
        os.system(f"ln -sfn {name} link/new && mv -T link/new link/latest")
        save(f"pointer/step{name}/", step)  # named like a checkpoint, which the drain treats specially
        put("pointer/latest", f"step{name}".encode())
        save("swapped/tmp/", step)
        shutil.rmtree("swapped/last", ignore_errors=True)
        os.rename("swapped/tmp", "swapped/last")
        slot, other = sorted(["slots/A/", "slots/B/"], key=lambda d: load(d) if os.path.exists(d + "done") else 0)
        shutil.rmtree(slot, ignore_errors=True)
        save(slot, step)
        if os.path.isdir(other):
            put(other + "evaluation", b"late")
        put(slot + "done", b"")
        for style in "marker", "flat", "renamed", "link", "pointer":
            remove_old(style, step)
        print("step", step, file=log)
        print("saved", end=" ", flush=True)
        time.sleep(pause)


def check():
    def published(pattern):
        return [name + "/" for name in glob.glob(pattern) if not os.path.exists(name + "/.benchfs-partial")]

    styles = [
        [name[:-4] for name in glob.glob("marker/*/done")],
        [name[:-4] for name in glob.glob("flat/*.done")],
        published("renamed/[0-9]*"),
        published("link/latest"),
        [f"pointer/{open(name).read()}/" for name in glob.glob("pointer/latest")],
        published("swapped/last") or published("swapped/.last.benchfs-previous"),
        [d for d in published("slots/?") + published("slots/.?.benchfs-previous") if os.path.exists(d + "done")],
    ]
    print("complete", min(max(map(load, found), default=0) for found in styles), flush=True)


os.chdir(sys.argv[2])
check()
if sys.argv[1] == "write":
    write(float(sys.argv[3]))
