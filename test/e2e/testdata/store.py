"""Usage: store.py FILE [COMMAND]

Stores an x at the start of every other page of FILE through a mapping, runs the shell command, and exits. It closes the
file first and never calls msync, so no call waits for the pages or returns their errors.
"""

import ctypes
import mmap
import os
import sys

# Python's own mappings keep a descriptor, whose close would wait.
map_file = ctypes.CDLL(None).mmap
map_file.restype = ctypes.POINTER(ctypes.c_char)
map_file.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]

fd = os.open(sys.argv[1], os.O_RDWR)
size = os.fstat(fd).st_size
pages = map_file(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0)
os.close(fd)
for offset in range(0, size, 8192):
    pages[offset] = b"x"
if len(sys.argv) > 2:
    sys.exit(os.system(sys.argv[2]) != 0)
