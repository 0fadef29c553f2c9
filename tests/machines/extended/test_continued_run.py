"""A run in a lab from `drigs init` loses its power, crashes on a bug, and is resumed. Its curve has each step once."""

from drigs_testing import wait_for
from drigs_testing.machines import MachinesTest

# Saves after every fifth step. The first attempt stops at step 12, and any attempt crashes at step $BUG.
TRAIN = """step=${DRIGS_RESTORE_STEP:-0}; echo from $step
while [ $step -lt 30 ]; do
  step=$((step + 1)); [ $step != "$BUG" ]
  echo "{\\"step\\": $step, \\"loss\\": $((100 - step))}" >>"$DRIGS_RESULTS_FILE"
  [ $((step % 5)) != 0 ] || echo $step >"$DRIGS_CHECKPOINT_DIR/step-$step.ckpt"
  [ "$BUG $DRIGS_ATTEMPT $step" != "23 1 12" ] || sleep 600
done"""


class ContinuedRun(MachinesTest):
    def test_a_power_cut_and_a_crash_repeat_no_step_of_the_curve(self):
        (a,) = self.lab("a")
        ann = a.add_user("ann")

        def curve(job):
            (task,) = ann.json("results", job, "--curves", "--key", "loss")
            return [point for it in task["curves"] for point in zip(it["steps"], it["values"], strict=True)]

        def points(last):
            return [(step, 100 - step) for step in range(1, last + 1)]

        job = ann.submit("--checkpoint-sync", "--chdir", "/", "-e", "BUG=23", "--", "sh", "-ec", TRAIN)
        wait_for("the live curve", lambda: curve(job) == points(12))
        wait_for("the stored checkpoint", lambda: "step-10.ckpt" in ann.drigs("artifacts", "--checkpoint", job, check=False).stdout)
        a.cut_power()
        a.power_on()
        a.wait_for_roles(a="voter")
        ann.error("wait", job)
        self.assertIn("from 10", ann.drigs("logs", job).stdout)
        fixed = ann.json("rerun", job, "--resume", "-e", "BUG=none")["job_id"]
        ann.drigs("wait", fixed)
        self.assertIn("from 20", ann.drigs("logs", fixed).stdout)
        self.assertEqual((curve(job), curve(fixed)), (points(22), points(30)))
