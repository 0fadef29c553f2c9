"""Tests cannot take each other's ports."""

import errno
import os
import socket
import subprocess
import sys
import unittest

from drigs_testing import ROOT, TIMEOUT, Lab, reserved_address

PRIVATE_NETWORK = ROOT / ".ci/private-network"
# Build machines with only loopback addresses have failed to resolve them: https://github.com/droe/sslsplit/issues/310
LISTEN = """
import socket, sys
address = socket.getaddrinfo("localhost", sys.argv[1], socket.AF_INET, flags=socket.AI_ADDRCONFIG)[0][4]
with socket.create_server(address), socket.create_connection(address):
    print("listening", flush=True)
    sys.stdin.read()
"""


@unittest.skipUnless(os.geteuid() == 0, "needs root")
class PrivateNetworkTest(unittest.TestCase):
    def test_two_jobs_and_the_machine_listen_on_one_port(self) -> None:
        port = self.enterContext(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        for _ in range(2):
            command = [PRIVATE_NETWORK, sys.executable, "-c", LISTEN, str(port)]
            job = self.enterContext(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            self.assertEqual(job.stdout.readline(), b"listening\n")

    def test_variables_and_the_exit_code_pass_through(self) -> None:
        command = [PRIVATE_NETWORK, sys.executable, "-c", "import os; exit(int(os.environ['with-dash']))"]
        self.assertEqual(subprocess.call(command, env={**os.environ, "with-dash": "7"}, timeout=TIMEOUT), 7)


class ReservationTest(unittest.TestCase):
    def test_no_address_is_reserved_twice(self) -> None:
        # Among this many random ports, some would be equal.
        self.assertEqual(len({self.enterContext(reserved_address()) for _ in range(500)}), 500)

    def test_a_killed_controller_keeps_its_ports(self) -> None:
        lab = self.enterContext(Lab("--controllers", 1, "--workers", 0))
        lab.kill("controller-1")
        for protocol in ("grpc", "http"):
            host, port = lab.controllers[0][protocol].split(":")
            # `drigs lab` takes a port only if this succeeds.
            with socket.socket(type=socket.SOCK_DGRAM) as claim, self.assertRaises(OSError) as raised:
                claim.bind((host, int(port)))
            self.assertEqual(raised.exception.errno, errno.EADDRINUSE)
        lab.restart()
