"""A FUSE file system that refuses root, as NFS does with root_squash. Every name in it is an empty directory."""

import errno
import os
import struct
import subprocess
import sys
from contextlib import contextmanager

# The operations of <linux/fuse.h>.
(LOOKUP, FORGET, GETATTR, STATFS, INIT, OPENDIR, READDIR, RELEASEDIR, INTERRUPT, BATCH_FORGET) = 1, 2, 3, 17, 26, 27, 28, 29, 36, 42


@contextmanager
def squashed_mount(worker, path):
    with subprocess.Popen([*worker.prefix, sys.executable, __file__, path], stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout.readline() == "mounted\n", "cannot mount a FUSE file system"
            yield
        finally:
            worker.shell(f"umount --force --lazy --no-canonicalize {path}")


def attributes(node):
    return struct.pack("6Q10I", node, *[0] * 8, 0o40755, 2, 0, 0, 0, 4096, 0)


def serve(device):
    while True:
        try:
            _, operation, request, node, uid = struct.unpack_from("IIQQI", os.read(device, 1 << 20))
        except OSError:
            return
        if operation in (FORGET, INTERRUPT, BATCH_FORGET):
            continue
        body = {
            INIT: struct.pack("4I2HI", 7, 22, 0, 0, 0, 0, 4096),
            LOOKUP: struct.pack("Q32x", node + 1) + attributes(node + 1),
            GETATTR: bytes(16) + attributes(node),
            STATFS: bytes(80),
            OPENDIR: bytes(16),
            READDIR: b"",
            RELEASEDIR: b"",
        }.get(operation)
        error = errno.ENOSYS if body is None else errno.EACCES if operation == LOOKUP and uid == 0 else 0
        body = b"" if error else body
        os.write(device, struct.pack("IiQ", 16 + len(body), -error, request) + body)


if __name__ == "__main__":
    fuse = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={fuse},rootmode=40000,user_id=0,group_id=0,allow_other"
    subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "server:/export", sys.argv[1]], pass_fds=[fuse], check=True)
    print("mounted", flush=True)
    serve(fuse)
