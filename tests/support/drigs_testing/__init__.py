"""The harness of all Python tests and benchmarks. `.ci/unittests` puts it on the module path; a script adds `tests/support` itself."""

from .client import Client
from .lab import Lab
from .paths import DRIGS, ROOT, TOOLS, VENV, drigs_program
from .ports import reserved_address
from .waiting import TIMEOUT, wait_for

__all__ = ["DRIGS", "ROOT", "TIMEOUT", "TOOLS", "VENV", "Client", "Lab", "drigs_program", "reserved_address", "wait_for"]
