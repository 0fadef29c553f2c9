"""Hugging Face's `Trainer` resumes on another worker from an uploaded checkpoint."""

from cluster import VENV, ClusterTest, wait_for

TRAIN = """
import os, signal, sys, torch, transformers as hf

class Trainer(hf.Trainer):
    def _save_optimizer_and_scheduler(self, directory):
        if self.state.global_step == 15 and "hang" in sys.argv and os.environ["DRIGS_ATTEMPT"] == "1":
            print("hanging")
            signal.pause()
        super()._save_optimizer_and_scheduler(directory)

hf.set_seed(0)
model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=64, n_positions=16, n_embd=16, n_layer=1, n_head=2))
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 16))]
trainer = Trainer(model, hf.TrainingArguments("run", max_steps=20, save_steps=5, use_cpu=True, report_to=[]), train_dataset=data)
print("resuming from", os.environ.get("DRIGS_RESTORE_STEP"))
trainer.train(resume_from_checkpoint=os.environ.get("DRIGS_RESTORE_CHECKPOINT"))
trainer.save_model("model")
"""


class TrainerResume(ClusterTest):
    options = {"controllers": 1}

    def test_a_half_written_checkpoint_is_skipped(self):
        cluster = self.cluster
        flags = ["--checkpoint-sync", "--checkpoint-dir", "run", "--artifacts", "model", "--lost-after", "10s", "-e", "HF_HUB_OFFLINE=1"]
        reference, job = (cluster.submit(*flags, "--", VENV / "bin/python", "-c", TRAIN, mode) for mode in ("finish", "hang"))
        cluster.wait_for_state(reference, "COMPLETED")
        cluster.wait_for_output(job, "hanging")
        wait_for("the checkpoint", lambda: "checkpoint-10" in str(cluster.json("artifacts", "--checkpoint", job)))
        cluster.workers[0].destroy()
        cluster.add_worker()
        cluster.wait_for_state(job, "COMPLETED")
        self.assertIn("resuming from 10", cluster.drigs("logs", job).stdout)
        expected, resumed = (cluster.drigs("cp", f"{it}:model/model.safetensors", "-", text=False).stdout for it in (reference, job))
        self.assertEqual(resumed, expected)
