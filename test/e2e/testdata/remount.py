"""Usage: remount.py SEED ROUND...

The command of a job on h1, h2 and h3 that attaches ~/set at /data and drains /out to ~/out. Each round makes random
calls in a directory of its own, and kills the mount of h1:

  synced  after all changes are stored, with files open and locked
  agent   likewise, together with the agent
  stuck   likewise, while the mount waits in the kernel
  mapped  likewise, except for a store to a mapping
  sudden  at a random moment

It prints "differs PATH" for each file that then lacks a call which has succeeded.
"""

import contextlib
import fcntl
import glob
import mmap
import os
import random
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

MOUNT = os.environ["BENCHFS_MOUNT"]
HOME = Path.home()
NAMES = "abcdef"


def find_process(role):
    return int(subprocess.check_output(["pgrep", "-f", "^[^ ]*benchfs " + role]))


def on(host, script):
    return subprocess.Popen(["ssh", host, f"set -e; cd {os.getcwd()}; {script}"], cwd="/")


class Model:
    """The files of the working directory, as they are after the calls that have succeeded."""

    def __init__(self):
        self.data = {}
        self.fds = {}
        self.changing = []  # the names of the call in progress

    def step(self):
        name, other = random.sample(NAMES, 2)
        self.changing = [name]
        if name not in self.fds:
            self.fds[name] = os.open(name, os.O_RDWR | os.O_CREAT)
            self.data.setdefault(name, b"")
        else:
            self.change(name, other, self.fds[name], self.data[name])
        self.changing = []

    def change(self, name, other, fd, old):
        call = random.choice(["write"] * 6 + ["truncate", "allocate", "close", "rename", "unlink"])
        off = random.choice([len(old), random.randrange(len(old) + 9000)])
        if call == "write":
            new = random.randbytes(random.choice([1, 100, 5000, 70000]))
            new = new[: os.pwrite(fd, new, off)]
            self.data[name] = old[:off].ljust(off, b"\0") + new + old[off + len(new) :]
        elif call == "truncate":
            os.ftruncate(fd, off)
            self.data[name] = old[:off].ljust(off, b"\0")
        elif call == "allocate":
            os.posix_fallocate(fd, off, 100)
            self.data[name] = old.ljust(off + 100, b"\0")
        elif call == "close":
            os.close(self.fds.pop(name))
        elif call == "unlink":  # its descriptor stays open, perhaps with buffered writes
            os.unlink(name)
            del self.data[name], self.fds[name]
        else:
            self.changing.append(other)
            os.rename(name, other)
            self.data[other] = self.data.pop(name)
            self.fds[other] = self.fds.pop(name)

    def store(self):
        """A close stores the data, and leaves the size for the leader to recover."""
        os.fsync(os.open(".", os.O_RDONLY))
        for fd in self.fds.values():
            random.choice([os.fsync, os.close])(os.dup(fd))

    def list_differences(self):
        found = {name: Path(name).read_bytes() for name in os.listdir()}
        return [name for name in NAMES if found.get(name) != self.data.get(name) and name not in self.changing]


def make_stuck(mount):
    """Readahead keeps pages locked while it waits for the stopped daemon of h3. Locking the mapped file makes the mount
    evict them, in a wait that SIGKILL does not end."""

    def lock():
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX)

    name = f"{MOUNT}/stuck{mount}"
    assert on("h3", f"head -c 32M /dev/zero >{name}; sync {name}").wait() == 0
    fd = os.open(name, os.O_RDWR)
    mapping = mmap.mmap(fd, 0)
    assert mapping[0] == 0
    assert on("h3", "cd; kill -STOP $(pgrep -x benchfsd)").wait() == 0
    for off in range(0, len(mapping), 4 << 20):
        os.posix_fadvise(fd, off, 1, os.POSIX_FADV_WILLNEED)

    locker = threading.Thread(target=lock)
    locker.start()
    while not any("_bit" in Path(t).read_text() for t in glob.glob(f"/proc/{mount}/task/*/wchan")):
        assert locker.is_alive(), "the mount never got stuck"
        time.sleep(0.05)


def play(name, kind):
    os.mkdir(f"{MOUNT}/out/{name}")
    os.chdir(f"{MOUNT}/out/{name}")
    attached_dir = os.open(MOUNT + "/data/dir", os.O_RDONLY)
    attached_file = os.open("open", os.O_RDONLY, dir_fd=attached_dir)
    os.posix_fadvise(attached_file, 0, 0, os.POSIX_FADV_DONTNEED)
    attached_listing = os.scandir(MOUNT + "/data/dir")
    first_entry = next(attached_listing)
    listing = os.scandir()
    Path("cached").write_text("old")
    cached = os.open("cached", os.O_RDONLY)
    assert os.read(cached, 3) == b"old"
    fcntl.flock(cached, fcntl.LOCK_EX)

    mount = find_process("mount")
    victims = [mount, find_process("agent")] if kind == "agent" else [mount]
    model = Model()
    for _ in range(random.randrange(20, 200)):
        model.step()

    if kind == "sudden":
        killer = threading.Timer(random.random() / 20, os.kill, [mount, signal.SIGKILL])
        killer.start()
        with contextlib.suppress(OSError):
            while killer.is_alive():
                model.step()
        killer.join()
    else:
        if kind == "mapped":
            Path("a").write_text("clean")
            mapping = mmap.mmap(os.open("a", os.O_RDWR), 0)
        model.store()
        if kind == "mapped":
            mapping[:] = model.data["a"] = b"dirty"
        if kind == "stuck":
            make_stuck(mount)
        for pid in victims:
            os.kill(pid, signal.SIGKILL)
        if kind == "stuck":
            subprocess.check_call(["ssh", "h3", "kill -CONT $(pgrep -x benchfsd)"], cwd="/")

    # An open waits for the next process. The lock is free, and no cache hides what another host then writes.
    assert Path("cached").read_text() == "old"
    assert on("h2", "flock cached printf new 1<>cached").wait() == 0
    assert Path("cached").read_text() == "new"
    with contextlib.suppress(OSError):
        assert os.pread(cached, 3, 0) == b"new"
    with contextlib.suppress(OSError):
        assert list(listing)
    assert sorted(e.name for e in [first_entry, *attached_listing]) == ["closed", "open"]
    assert os.read(attached_file, 9) == b"open\n"
    assert os.read(os.open("closed", os.O_RDONLY, dir_fd=attached_dir), 9) == b"closed\n"

    differences = model.list_differences()
    for file in differences:
        print(f"differs /out/{name}/{file}")
    assert kind == "sudden" or differences == ["a"] * (kind == "mapped"), differences

    Path("marker").touch()
    is_drained = subprocess.call(["benchfs", "drain", "wait"]) == 0
    assert is_drained == (HOME / "out" / name / "marker").exists()
    assert not is_drained if differences else is_drained or kind == "sudden"
    if not is_drained:
        subprocess.check_call(["benchfs", "drain", "wait", "--force"])
    assert on("h2", f"diff -r . ~/out/{name}").wait() == 0


random.seed(sys.argv[1])
for number, kind in enumerate(sys.argv[2:]):
    play(f"{kind}{number}", kind)
print("all rounds have passed")
