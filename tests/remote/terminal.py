"""Runs a client command on a pseudo-terminal, as a user's terminal emulator does."""

import contextlib
import fcntl
import os
import struct
import termios
from pathlib import Path

from drigs_testing import DRIGS, TIMEOUT, wait_for


def is_running(*argv):
    """Returns whether any process has exactly this command line."""
    wanted = "".join(f"{word}\0" for word in argv).encode()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "cmdline").read_bytes() == wanted:
                return True
    return False


class Terminal:
    def __init__(self, cluster, *args, env=None):
        self.master, self.peer = os.openpty()
        cluster.callback(os.close, self.master)
        cluster.callback(os.close, self.peer)
        os.set_blocking(self.master, False)
        self.resize(30, 100)
        self.modes, self.unread = termios.tcgetattr(self.peer), b""
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.peer)
        self.process = cluster.spawn("setsid", "--ctty", DRIGS, *args, env={"TERM": "vt100", **(env or {})}, **streams)

    def resize(self, rows, columns):
        fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))

    def type(self, keys):
        os.write(self.master, keys.encode())

    def expect(self, text):
        """Waits until the terminal shows `text`, and returns what came before it."""

        def is_shown():
            has_exited = self.process.poll() is not None
            with contextlib.suppress(BlockingIOError):
                while True:
                    self.unread += os.read(self.master, 65536)
            assert text.encode() in self.unread or not has_exited, f"no {text!r} in {self.unread!r}"
            return text.encode() in self.unread

        wait_for(repr(text), is_shown)
        before, _, self.unread = self.unread.partition(text.encode())
        return before.decode()

    def evaluate(self, words):
        """Returns what a shell expands `words` to."""
        self.type(f"echo \"<\"\"<{words}>\"\">\"\n")
        self.expect("<<")
        return self.expect(">>")

    def wait(self):
        """Returns the exit code, after checking that the client restored the terminal."""
        code = self.process.wait(TIMEOUT)
        assert termios.tcgetattr(self.peer) == self.modes, "the terminal was left in raw mode"
        return code
