"""The current client's options work with a controller and a worker of the previous release."""

import json
import unittest

from cluster import Cluster
from drigs_testing import previous_release
from project_helpers import drigs, sh
from terminal import Terminal

OLD_DRIGS = previous_release.program()
TRAIN = """echo "starts at $(cat $DRIGS_CHECKPOINT_DIR/last.ckpt || echo 0)"; echo 283 >$DRIGS_CHECKPOINT_DIR/last.ckpt
printf '{"step": %s, "loss": 0.5}\\n' 1 2 >$DRIGS_RESULTS_FILE"""
OPTIONS = [
    "--port 80",
    "--sweep a=1,2",
    "--setup true",
    "--launcher command",
    "--discard-output",
    "--files code --resumable",
    "--with six --rebuild",
    "--with six --build-once",
]
# Each command, with what it prints.
COMMANDS = [
    ("rerun train -J second --resume --wait", "submitted job"),
    ("rerun train --resume --dry-run", "train"),
    ("rerun train -J third --resume --prefer-upload --hold", "submitted job"),
    ("artifacts --output-files train", ""),
    ("update train --artifacts requirements.txt", ""),
    ("submit --wait optional.json", "submitted job"),
    ("jobs -a --search last.ckpt", "train"),
    ("results train --curves --key loss -o csv", "0.5"),
    ("grant train bob", "read by bob"),
    ("grant train --everyone", "everyone"),
    ("grant train", "everyone"),
    ("revoke train --everyone", "read by bob"),
    ("revoke train", "no readers"),
    ("dataset download words copy --user root", ""),
    ("results train -o json", '"numbers"'),
    ("submit --wait -o json -d afterok:train -- true", '"COMPLETED"'),
    ("cancel --name none --yes", ""),
    ("storage settings --retention 20d --yes", "20d"),
    ("submit --dry-run --project --python 3.11 -- true", "3.11"),
    ("settings set --cuda-check true", "true"),
]


class CurrentClient(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(Cluster(controllers=1, workers=0, controller_program=OLD_DRIGS))
        self.cluster.add_worker(program=OLD_DRIGS)

    def check(self, line: str, expected: str) -> None:
        with self.subTest(line):
            self.assertIn(expected, self.cluster.drigs(*line.split()).stdout)

    def test_job_options(self) -> None:
        (self.cluster.cwd / "code").touch()
        for flags in OPTIONS:
            self.check(f"submit --hold {flags} -- true", "submitted job")
        self.check("submit --wait --files code -- test -e code", "submitted job")

    def test_experiments(self) -> None:
        cluster = self.cluster
        job = {"execution": {"entrypoint": "true"}, "artifacts": ["missing"], "optional_artifacts": True}
        cluster.cwd /= "project"
        cluster.cwd.mkdir()
        (cluster.cwd / "optional.json").write_text(json.dumps(job))
        (cluster.cwd / "requirements.txt").write_text("six")
        cluster.token("bob")
        cluster.drigs("dataset", "create", "words", ".")
        train = str(cluster.submit("--wait", "-J", "train", "--files", ".", "--checkpoint-sync", *sh(TRAIN)))
        for command in COMMANDS:
            self.check(*command)
        self.assertEqual((cluster.cwd / "copy/requirements.txt").read_text(), "six")
        self.check("logs second", "starts at 283")

        client = drigs.Client(cluster.controllers[0].url, cluster.secret)
        self.assertIn("starts at 0", str(list(client.logs(train, timestamps=True, node=0))))
        for call in [
            lambda: client.rerun(train, resume=True),
            lambda: list(client.jobs(search="last.ckpt")),
            lambda: client.curves(train),
            lambda: client.grant(train, "bob"),
            lambda: client.revoke(train, "bob"),
            lambda: client.download_dataset("words", cluster.cwd / "other"),
            lambda: client.submit_many([job]),
        ]:
            with self.subTest(line=call.__code__.co_firstlineno):
                call()

        Terminal(cluster, "storage", "settings", "--retention", "1d").expect("[y/N]")
        cluster.drigs("storage", "delete", train)
