"""Kills this host's mount while one of its threads waits in the kernel, where SIGKILL does not reach it.

Readahead keeps pages locked while it waits for the stopped daemon of h3. Locking the mapped file makes the mount evict
those pages. The program then makes many other requests, so that the reads are not among the latest.
"""

import contextlib
import fcntl
import mmap
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path


def on_h3(line):
    subprocess.run(["ssh", "h3", line], check=True)


def lock():
    with contextlib.suppress(OSError):
        fcntl.flock(fd, fcntl.LOCK_EX)


def is_mount_stuck():
    # The function that waits for a page's lock depends on the kernel's version and on how it was compiled.
    waits = (t.read_text() for t in Path(f"/proc/{mount}").glob("task/*/wchan"))
    return any(re.search("_bit|folio_lock|lock_page", name) for name in waits)


signal.signal(signal.SIGTERM, signal.SIG_IGN)
mount = int(subprocess.check_output(["pgrep", "-f", "benchfs mount "]))
name = os.environ["BENCHFS_MOUNT"] + "/stuck"
other = os.open(name + ".other", os.O_CREAT | os.O_WRONLY)
on_h3(f"head -c 32M /dev/zero >{name}; sync {name}")
fd = os.open(name, os.O_RDWR)
mapping = mmap.mmap(fd, 0)
assert mapping[0] == 0
on_h3("kill -STOP $(pgrep -x benchfsd)")
for off in range(0, len(mapping), 4 << 20):
    os.posix_fadvise(fd, off, 1, os.POSIX_FADV_WILLNEED)

locker = threading.Thread(target=lock)
locker.start()
while not is_mount_stuck():
    assert locker.is_alive(), "the mount never got stuck"
    time.sleep(0.05)
for _ in range(3000):
    with contextlib.suppress(OSError):
        fcntl.ioctl(other, 0x1234)

os.kill(mount, signal.SIGKILL)
locker.join()
while os.path.exists(f"/proc/{mount}"):
    time.sleep(0.05)
print("the mount has exited")
