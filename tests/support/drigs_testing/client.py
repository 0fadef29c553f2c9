"""Client commands against a test cluster."""

import contextlib
import json
import subprocess

from .paths import DRIGS
from .waiting import TIMEOUT, wait_for


class Client(contextlib.ExitStack):
    """The base class of test clusters. Commands run in `cwd` with the variables in `env`, which a subclass sets.

    Use it in a `with` statement, or call `close`.
    """

    program = DRIGS
    cwd = None

    def run(self, *command, check=True, timeout=TIMEOUT, **options):
        """Runs any program as the client. Takes `token`, extra `env` and the options of `subprocess.run`, such as `input`."""
        if "input" not in options:
            options.setdefault("stdin", subprocess.DEVNULL)
        done = subprocess.run(list(map(str, command)), capture_output=True, timeout=timeout, **self._options(**options))
        assert not (check and done.returncode), f"{command} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}"
        return done

    def spawn(self, *command, **options):
        """Starts any program as the client. The program is killed when the cluster closes."""
        process = self.enter_context(subprocess.Popen(list(map(str, command)), **self._options(**options)))
        self.callback(process.kill)
        return process

    def drigs(self, *args, program=None, **options):
        """Runs a `drigs` command, with the options of `run`. `program` selects another version of the client."""
        return self.run(program or self.program, *args, **options)

    def error(self, *args, **options):
        """Returns the stderr of a `drigs` command that must fail."""
        done = self.drigs(*args, check=False, **options)
        assert done.returncode, f"drigs {args} succeeded:\n{done.stdout}\n{done.stderr}"
        return done.stderr

    def json(self, *args, **options):
        return json.loads(self.drigs("-o", "json", *args, **options).stdout)

    def submit(self, *args, **options):
        return self.json("submit", *args, **options)["job_id"]

    def state(self, job):
        return self.json("inspect", job)["status"]

    def wait_for_state(self, job, state):
        def has_state():
            now = self.state(job)
            assert now == state or now not in ("COMPLETED", "FAILED", "CANCELLED"), self.drigs("explain", job).stdout
            return now == state

        wait_for(f"job {job} to be {state}", has_state)

    def wait_for_output(self, job, text):
        wait_for(f"job {job} to print {text!r}", lambda: text in self.drigs("logs", job, check=False).stdout)

    def token(self, user, role="user"):
        return self.drigs("token", "create", "--user", user, "--role", role).stdout.strip()

    def _options(self, token=None, env=None, **options):
        credentials = {"DRIGS_TOKEN": token} if token else {}
        return {"cwd": self.cwd, "text": True, "env": {**self.env, **credentials, **(env or {})}, **options}
