"""Steps through the ranks of one attempt of `program`."""

import json
import select
import socket
import time

from drigs_testing import TIMEOUT, wait_for


class Ranks:
    """Waits until all ranks have connected to `server` and have loaded their checkpoint. Calls `check` while it waits.

    Between two calls, all ranks pause after the save of `step`, and `weights` has the weights of each. `hosts` has the address of each.
    """

    def __init__(self, stack, server, count, check=lambda: None):
        self.all, self.links, self.hosts = range(count), {}, {}
        for _ in self.all:
            wait_for("a rank to start", lambda: select.select([server], [], [], 5)[0] or check(), interval=0)
            connection, (host, _) = server.accept()
            stack.enter_context(connection).settimeout(TIMEOUT)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            lines = stack.enter_context(connection.makefile())
            rank, world = json.loads(lines.readline())
            assert world == count and rank not in self.links, f"rank {rank} of {world} started, after {list(self.links)} of {count}"
            self.links[rank] = connection, lines
            self.hosts[rank] = host
        self._arrive()

    def order(self, order, ranks=None):
        for rank in self.all if ranks is None else ranks:
            self.links[rank][0].sendall(json.dumps(order).encode() + b"\n")

    def expect(self, event, ranks=None):
        """Returns the values that each rank reports with its next event."""
        found = []
        for rank in self.all if ranks is None else ranks:
            name, *values = json.loads(self.links[rank][1].readline() or '["its end"]')
            assert name == event, f"rank {rank} reported {name!r} instead of {event!r}"
            found.append(values)
        return found

    def advance(self, late_rank=0, seconds=0):
        """Makes one step, and saves it."""
        if seconds:
            self.save_without(late_rank)
            time.sleep(seconds)
            self._write([late_rank])
        else:
            self._compute()
            self._write(self.all)
        self._arrive()

    def save_without(self, rank, is_writing=False):
        """Makes one step, which all ranks but one save. That one has not begun, or keeps writing."""
        self._compute()
        if is_writing:
            self.order("begin to write", [rank])
            self.expect("writing", [rank])
        self._write([it for it in self.all if it != rank])

    def save_at_sigterm(self, send):
        self.order("save at SIGTERM")
        self.expect("trapped")
        send()
        self._arrive()
        self.advance()

    def _compute(self):
        self.order("go on")
        self.expect("computed")

    def _write(self, ranks):
        self.order("go on", ranks)
        self.expect("written", ranks)

    def _arrive(self):
        steps, self.weights = zip(*self.expect("at"), strict=True)
        assert len(set(steps)) == 1, f"the ranks are at the steps {steps}"
        self.step = steps[0]
