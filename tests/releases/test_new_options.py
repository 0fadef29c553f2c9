"""Against a released controller, each newer option of the client works, or is refused with the remedy.

`rolling-upgrade` runs this with a release's program as `DRIGS_OLD_BIN`, and its commit as `DRIGS_OLD_RELEASE`.
"""

import json
import os
import unittest

from cluster import Cluster
from drigs_testing import wait_for
from project_helpers import drigs, sh
from terminal import Terminal

OLD_DRIGS = os.environ["DRIGS_OLD_BIN"]
TRAIN = """echo "starts at $(cat $DRIGS_CHECKPOINT_DIR/last.ckpt || echo 0)"; echo 283 >$DRIGS_CHECKPOINT_DIR/last.ckpt
printf '{"step": %s, "loss": 0.5}\\n' 1 2 >$DRIGS_RESULTS_FILE"""
# Each command, with the feature level that it needs and what it then prints.
COMMANDS = [
    ("rerun train -J second --resume --wait", 25, "submitted job"),
    ("rerun train --resume --dry-run", 25, "train"),
    ("rerun train --resume --prefer-upload --hold", 28, "submitted job"),
    ("artifacts --output-files train", 28, ""),
    ("update train --artifacts requirements.txt", 28, ""),
    ("submit --wait optional.json", 25, "submitted job"),
    ("jobs -a --search last.ckpt", 25, "train"),
    ("results train --curves --key loss -o csv", 25, "0.5"),
    ("grant train bob", 25, "read by bob"),
    ("grant train --everyone", 25, "everyone"),
    ("grant train", 25, "everyone"),
    ("revoke train --everyone", 25, "read by bob"),
    ("revoke train", 25, "no readers"),
    ("dataset download words copy --user root", 15, ""),
    ("results train -o json", 15, '"numbers"'),
    ("submit --wait -o json -d afterok:train -- true", 7, '"COMPLETED"'),
    ("cancel --name none --yes", 7, ""),
    ("storage settings --retention 20d --yes", 9, "20d"),
    ("submit --dry-run --project --python 3.11 -- true", 19, "3.11"),
    ("settings set --cuda-check true", 20, "true"),
]


class NewOptions(unittest.TestCase):
    def test_each_works_or_is_refused(self):
        cluster = self.enterContext(Cluster(controllers=1, workers=0, controller_program=OLD_DRIGS))
        cluster.add_worker(program=OLD_DRIGS)
        level = cluster.json("cluster", "status")["members"][0]["feature_level"]
        wait_for("the level", lambda: cluster.json("cluster", "status")["feature_level"] == level)

        def check(line, needed, expected):
            done = cluster.drigs(*line.split(), check=False)
            with self.subTest(line):
                self.assertEqual(done.returncode == 0, level >= needed, done)
                self.assertIn(*((expected, done.stdout) if level >= needed else ("upgrade", done.stderr)))

        options = {"--port 80": 9, "--sweep a=1,2": 10, "--setup true": 15, "--launcher command": 27, "--discard-output": 28}
        (cluster.cwd / "code").touch()
        options["--files code --resumable"] = 28
        options |= {"--with six --rebuild": 29, "--with six --build-once": 29}
        for flags, needed in options.items():
            check(f"submit --hold {flags} -- true", needed, "submitted job")
        check("submit --wait --files code -- test -e code", 7, "submitted job")
        if level >= 15:
            self.check_experiments(cluster, level, check)

    def check_experiments(self, cluster, level, check):
        job = {"execution": {"entrypoint": "true"}, "artifacts": ["missing"], "optional_artifacts": True}
        cluster.cwd /= "project"
        cluster.cwd.mkdir()
        (cluster.cwd / "optional.json").write_text(json.dumps(job))
        (cluster.cwd / "requirements.txt").write_text("six")
        cluster.token("bob")
        cluster.drigs("dataset", "create", "words", ".")
        train = str(cluster.submit("--wait", "-J", "train", "--files", ".", "--checkpoint-sync", *sh(TRAIN)))
        for command in COMMANDS:
            check(*command)
        self.assertEqual((cluster.cwd / "copy/requirements.txt").read_text(), "six")
        resumed = cluster.drigs("logs", "second", check=False)
        self.assertIn("starts at 283" if level >= 25 else "no job", resumed.stdout + resumed.stderr)
        if level < 23:
            check("cluster reset-time --yes", 23, "")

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
                if level >= 25:
                    call()
                else:
                    self.assertRaisesRegex(drigs.DrigsError, "upgrade", call)

        terminal = Terminal(cluster, "storage", "settings", "--retention", "1d")
        self.assertEqual("too old to say how much" in terminal.expect("[y/N]"), level < 26)
        self.assertEqual("upgrade" in cluster.drigs("storage", "delete", train).stderr, level < 26)
        # A project that such a release accepted still runs there.
        (cluster.cwd / "pyproject.toml").write_text("[tool.drigs]\nartifacts = ['out']\n")
        self.assertEqual("optional artifacts need" in cluster.drigs("submit", "--hold", "--", "true").stderr, level < 25)
