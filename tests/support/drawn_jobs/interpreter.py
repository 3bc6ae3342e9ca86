"""Runs a drawn program on real files. As a script it is the job's process, so it imports nothing of ours.

An operation is a method's name, a path below the case's folder, and perhaps one more argument. All that a
program reads goes into `state`, and `state` into all that it writes. So no wrong byte goes unnoticed.
"""

import fcntl
import json
import os
import sys
import time
import zlib

_FLAGS = {
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "r+": os.O_RDWR | os.O_CREAT,
    "r": os.O_RDONLY,
}


class Interpreter:
    """One run of a job, script, owner or neighbour. `name` begins each row that it writes."""

    def __init__(self, base, name):
        self.base = base
        self.name = name
        self.position = 0
        self.state = 0
        self.descriptors = {}
        self.locked = []
        self.databases = {}
        """For each open database, its journal mode and the rows of its open transaction."""
        self._connections = {}

    def do(self, operations):
        for verb, path, *arguments in operations:
            getattr(self, verb)(f"{self.base}/{path}", *arguments)
            self.position += 1

    def memory(self):
        return {name: value for name, value in vars(self).items() if not name.startswith("_")}

    def adopt(self, memory, open_files):
        """Go on from another run's memory. `open_files` has the path, flags and offset of each descriptor."""
        vars(self).update(memory)
        for key, old_fd in self.descriptors.items():
            path, flags, offset = open_files[str(old_fd)]
            self.descriptors[key] = os.open(path, flags)
            os.lseek(self.descriptors[key], offset, os.SEEK_SET)
        for path in self.locked:
            fcntl.flock(self.descriptors[path], fcntl.LOCK_EX | fcntl.LOCK_NB)
        for path, (mode, rows) in list(self.databases.items()):
            self.connect(path, mode)
            for row in rows:
                self.insert(path, row)

    def end(self):
        for path in list(self.descriptors):
            self.close(path)
        for path in list(self.databases):
            self.disconnect(path)

    def _row(self):
        """All rows are of one length, so that a rewrite leaves a file's size alone."""
        return f"{self.name:9} {self.position:03} {self.state:08x}\n".encode()

    def _note(self, seen):
        self.state = zlib.crc32(seen, self.state + 1)

    def _open(self, path, mode):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        return os.open(path, _FLAGS[mode], 0o644)

    def _put(self, path, mode, content):
        fd = self._open(path, mode)
        os.write(fd, content)
        os.close(fd)

    # -- closed files -------------------------------------------------------------------

    def append(self, path):
        self._put(path, "a", self._row())

    def rewrite(self, path, text=None):
        self._put(path, "w", self._row() if text is None else text.encode())

    def backdate(self, path):
        """Give a file a fixed time, as `cp -p` and `tar` do."""
        os.utime(path, (10**9, 10**9))

    def load(self, path):
        if os.path.isfile(path):
            with open(path, "rb") as file:
                self._note(file.read())

    def update(self, path):
        self.load(path)
        self.rewrite(path)

    def rename(self, path, name):
        if os.path.lexists(path):
            os.replace(path, f"{os.path.dirname(path)}/{name}")

    def delete(self, path):
        for name in os.listdir(path) if os.path.isdir(path) else ():
            self.delete(f"{path}/{name}")
        if os.path.lexists(path):
            (os.rmdir if os.path.isdir(path) else os.unlink)(path)

    def link(self, path, target):
        self.delete(path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        os.symlink(target, path)

    def claim(self, path):
        self._note(b"taken" if os.path.exists(path) else b"free")
        os.makedirs(path, exist_ok=True)

    def gather(self, path):
        """Read `PATH*.dat`."""
        folder, prefix = os.path.split(path)
        for name in sorted(os.listdir(folder)) if os.path.isdir(folder) else ():
            if name.startswith(prefix) and name.endswith(".dat"):
                self.load(f"{folder}/{name}")

    # -- open files ---------------------------------------------------------------------

    def open(self, path, mode):
        if mode != "r" or os.path.exists(path):
            self.descriptors[path] = self._open(path, mode)

    def write(self, path):
        if path in self.descriptors:
            os.write(self.descriptors[path], self._row())

    def overwrite(self, path):
        self._note(os.pread(self.descriptors[path], 99, 0))
        os.pwrite(self.descriptors[path], self._row(), 0)

    def empty(self, path):
        os.ftruncate(self.descriptors[path], 0)
        os.lseek(self.descriptors[path], 0, os.SEEK_SET)

    def read(self, path):
        if path in self.descriptors:
            self._note(os.read(self.descriptors[path], 4))

    def close(self, path):
        if path in self.descriptors:
            os.close(self.descriptors.pop(path))
        if path in self.locked:
            self.locked.remove(path)

    def lock(self, path):
        """Raise BlockingIOError if another has the lock. `close` gives it up."""
        self.open(path, "a")
        try:
            fcntl.flock(self.descriptors[path], fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close(path)
            raise
        self.locked.append(path)

    # -- SQLite -------------------------------------------------------------------------

    def connect(self, path, mode):
        import sqlite3

        os.makedirs(os.path.dirname(path), exist_ok=True)
        connection = self._connections[path] = sqlite3.connect(path, timeout=0)
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute(f"PRAGMA journal_mode = {mode}")
        connection.execute("CREATE TABLE IF NOT EXISTS rows (row)")
        self.databases[path] = [mode, []]

    def insert(self, path, row=None):
        row = row or self._row().decode()
        self._connections[path].execute("INSERT INTO rows VALUES (?)", [row])
        self.databases[path][1].append(row)

    def commit(self, path):
        self._connections[path].commit()
        self.databases[path][1].clear()
        self._note(repr(self._connections[path].execute("SELECT row FROM rows").fetchall()).encode())

    def disconnect(self, path):
        self._connections.pop(path).close()
        del self.databases[path]


def _orders(folder):
    """Yield the lines of stdin. No pipe outlasts a real restore, so there each order is the file `next`."""
    if not folder:
        yield from sys.stdin
    while folder:
        if os.path.exists(f"{folder}/next"):
            with open(f"{folder}/next") as file:
                order = file.read()
            os.unlink(f"{folder}/next")
            yield order
        time.sleep(0.01)


def main():
    """Carry out each order, a method's name and arguments, and answer with the memory."""
    job = Interpreter(os.path.dirname(os.getcwd()), "job")
    for order in _orders(os.environ.get("ORDERS")):
        method, *arguments = json.loads(order)
        getattr(job, method)(*arguments)
        os.write(1, f"{json.dumps(job.memory())}\n".encode())


if __name__ == "__main__":
    main()
