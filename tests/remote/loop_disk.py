"""A file system on a loop device, which a test can hang or make read-only."""

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def loop_disk(reflinks: bool = False) -> Iterator[Path]:
    """Yields the mount point of ext4, or of XFS for `reflinks`. Only workers that are added afterwards see the file system."""
    with tempfile.TemporaryDirectory(prefix="drigs-disk-") as top:
        Path(top).chmod(0o755)
        image, disk = Path(top, "image"), Path(top, "disk")
        disk.mkdir()
        if reflinks:
            mkfs, options = ["mkfs.xfs", "-q", "-m", "reflink=1", "-d", f"file,name={image},size=1g"], "loop"
        else:
            mkfs, options = ["mkfs.ext4", "-q", "-J", "size=4", str(image), "4G"], "loop,noinit_itable,errors=remount-ro"
        subprocess.run(mkfs, check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["mount", "-o", options, image, disk], check=True)
        try:
            yield disk
        finally:
            subprocess.run(["umount", "--lazy", disk], check=True)


@contextlib.contextmanager
def hung(disk: Path) -> Iterator[None]:
    """Blocks all writes to a `loop_disk`. A process that waits for it cannot be killed."""
    assert disk.is_mount(), disk
    subprocess.run(["fsfreeze", "--freeze", disk], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk], check=True)


def make_read_only(disk: Path) -> None:
    """Aborts the journal of a `loop_disk`, as ext4 does after an I/O error."""
    subprocess.run(["mount", "-o", "remount,abort", disk], check=True)
