"""The Python rows of peerbench. Usage: real.py FUNCTION [NUMBER...], with the variables of programPrelude.

A row is timed from await_gate, so that importing its library from the local disk does not hide the file system.
"""

import fcntl
import importlib
import os
import random
import sys
from pathlib import Path

INPUT, OWN, NEXT = (Path(os.environ[name]) for name in ("INPUT", "OWN", "NEXT"))
LOCAL_RANK = os.environ["LOCAL_RANK"]
SEED = int(os.environ["SEED"])
COLUMNS = "abcdefgh"


def await_gate():
    with open(os.environ["GATE"], "ab", buffering=0) as gate:
        gate.write(b"\n")
        fcntl.flock(gate, fcntl.LOCK_SH)


def begin_writing():
    await_gate()
    OWN.mkdir(exist_ok=True)


def draw_arrays(tree, count, size, rank=LOCAL_RANK):
    """Returns what a rank stores in a tree. The arrays are different views of one buffer, which is cheap to fill."""
    import numpy

    generator = numpy.random.default_rng([SEED, int(rank), *tree.name.encode()])
    noise = generator.integers(1 << 62, size=size // 8 + count)
    return [noise[i : i + size // 8] for i in range(count)]


def draw_expected(count, size):
    """Returns the arrays of this rank's counterpart on the next host, with their numbers, in random order."""
    return random.sample(list(enumerate(draw_arrays(NEXT, count, size))), count)


def verify(got, want):
    if got.shape != want.shape or not (got == want).all():
        raise ValueError("wrong data")


def list_modules():
    return sorted(path.relative_to(INPUT) for path in INPUT.glob("modules/**/*.py"))


def pip_install():
    import zipfile

    from pip._internal.cli.main import main

    importlib.import_module("pip._internal.commands.install")
    name = os.environ["TMPDIR"] + "/modules-1-py3-none-any.whl"
    with zipfile.ZipFile(name, "w") as wheel:
        for path in list_modules():
            wheel.write(INPUT / path, path)
        wheel.writestr("modules-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: modules\nVersion: 1\n")
        wheel.writestr("modules-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("modules-1.dist-info/RECORD", "".join(f"{path},,\n" for path in wheel.namelist()))
    await_gate()
    # With --target, pip would install on the local disk and then move the result.
    if main(["install", "--quiet", "--isolated", "--no-index", "--no-cache-dir", "--prefix", str(OWN), name]):
        raise RuntimeError("pip failed")


def python_import():
    stems = [str(path.with_suffix("")) for path in list_modules()]
    await_gate()
    sys.path += map(str, NEXT.glob("lib/*/site-packages"))
    for stem in stems:
        if importlib.import_module(stem.replace("/", ".")).PATH != stem:
            raise ValueError("wrong module")


def numpy_write(count, size):
    import numpy

    arrays = draw_arrays(OWN, count, size)
    begin_writing()
    for i, array in enumerate(arrays):
        numpy.save(OWN / f"{LOCAL_RANK}-{i}.npy", array)


def numpy_read(count, size):
    import numpy

    expected = draw_expected(count, size)
    await_gate()
    for i, want in expected:
        verify(numpy.load(NEXT / f"{LOCAL_RANK}-{i}.npy"), want)


def h5py_write(count, size):
    import h5py

    arrays = draw_arrays(OWN, count, size)
    begin_writing()
    with h5py.File(OWN / LOCAL_RANK, "w") as file:
        for i, array in enumerate(arrays):
            file.create_dataset(f"step{i}/field", data=array, chunks=True)
            file.flush()


def h5py_read(count, size):
    import h5py

    expected = draw_expected(count, size)
    await_gate()
    with h5py.File(NEXT / LOCAL_RANK) as file:
        for i, want in expected:
            verify(file[f"step{i}/field"][:], want)


def safetensors_write(count, size):
    from safetensors.numpy import save_file

    tensors = {f"layer{i}": array for i, array in enumerate(draw_arrays(OWN, count, size))}
    begin_writing()
    save_file(tensors, OWN / LOCAL_RANK)


def safetensors_read(count, size):
    from safetensors import safe_open

    expected = draw_expected(count, size)
    await_gate()
    with safe_open(NEXT / LOCAL_RANK, "numpy") as file:
        for i, want in expected:
            verify(file.get_tensor(f"layer{i}"), want)


def parquet_write(count, size):
    import pyarrow.parquet

    arrays = draw_arrays(OWN, count, size)
    tables = [pyarrow.table(dict(zip(COLUMNS, array.reshape(len(COLUMNS), -1)))) for array in arrays]
    begin_writing()
    # A dictionary of random numbers would only cost CPU time.
    with pyarrow.parquet.ParquetWriter(OWN / LOCAL_RANK, tables[0].schema, use_dictionary=False) as writer:
        for table in tables:
            writer.write_table(table)


def parquet_read(count, size):
    import pyarrow.parquet

    expected = draw_expected(count, size)
    await_gate()
    with pyarrow.parquet.ParquetFile(NEXT / LOCAL_RANK) as file:
        for i, want in expected:
            table = file.read_row_group(i)
            for name, column in zip(COLUMNS, want.reshape(len(COLUMNS), -1)):
                verify(table[name].to_numpy(), column)


def create_records(stored, size):
    with open(OWN, "wb", buffering=1 << 20) as file:
        file.writelines(draw_arrays(OWN, stored, size))
        file.flush()
        os.fsync(file)


def draw_records(stored, size, count):
    return random.choices(list(enumerate(draw_arrays(NEXT, stored, size, rank=0))), k=count)


def records_seek(stored, size, count):
    import numpy

    expected = draw_records(stored, size, count)
    await_gate()
    with open(NEXT, "rb") as file:
        for i, want in expected:
            file.seek(i * size)
            verify(numpy.frombuffer(file.read(size), "int64"), want)


def records_memmap(stored, size, count):
    import numpy

    expected = draw_records(stored, size, count)
    await_gate()
    records = numpy.memmap(NEXT, "int64", "r").reshape(stored, -1)
    for i, want in expected:
        verify(records[i], want)


if __name__ == "__main__":
    random.seed(f"{SEED} {OWN.name} {LOCAL_RANK}")
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))
    os._exit(0)  # all files are closed, and unloading the libraries is not part of the row
