"""Each task of `srun` gets the default variables of its own node, unless the job has set them."""

from harness import SlurmTest

SHOW = "srun {} sh -c 'echo $SLURMD_NODENAME $GLOO_SOCKET_IFNAME $NCCL_SOCKET_IFNAME' | sort"
OWN = "worker-1 eth0 =eth0\nworker-2 lan =lan\n"


class NodeDefaults(SlurmTest):
    options = {"controllers": 1, "workers": 1}

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        worker = cls.cluster.add_worker(start=False)
        worker.shell("ip link set eth0 down; ip link set eth0 name lan up; ip route add default via 10.77.2.1")
        cls.addClassCleanup(worker.shell, "ip link set lan down; ip link set lan name eth0")
        worker.start()
        cls.cluster.wait_for_worker(worker)

    def test_the_interface_is_that_of_the_tasks_node(self):
        script = "\n".join([SHOW.format(""), SHOW.format("--export=NONE"), "export GLOO_SOCKET_IFNAME=ib0", SHOW.format("")])
        self.assertEqual(self.cluster.batch("-N2", script=script), 2 * OWN + "worker-1 ib0 =eth0\nworker-2 ib0 =lan\n")
        self.assertEqual(self.cluster.run("sh", "-c", SHOW.format("-N2")).stdout, OWN)

    def test_the_submitters_value_stays(self):
        output = self.cluster.batch("-N2", script=SHOW.format(""), env={"GLOO_SOCKET_IFNAME": "eth0"})
        self.assertEqual(output, "worker-1 eth0 =eth0\nworker-2 eth0 =lan\n")

    def test_a_job_does_not_pass_its_interface_to_the_next(self):
        (self.cluster.cwd / "next.sh").write_text(f"#!/bin/sh\n{SHOW.format('')}\n")
        self.assertEqual(self.cluster.batch("-N2", script="sbatch -Q -N2 --wait -o next.out next.sh; cat next.out"), OWN)

    def test_only_the_tasks_of_a_job_that_asks_get_the_variables_of_torchrun(self):
        script = "#!/bin/sh\n#SBATCH -N2 -o out\necho script $PET_NNODES\nsrun sh -c 'echo task $PET_NODE_RANK $PET_RDZV_CONF' | sort\n"
        (self.cluster.cwd / "job.sh").write_text(script)
        for flags, tasks in (([], "task\ntask\n"), (["--launcher", "command"], "task 0 is_host=1\ntask 1 is_host=0\n")):
            self.cluster.drigs("submit", "--wait", *flags, "job.sh")
            self.assertEqual(self.cluster.read("out"), f"script\n{tasks}")

    def test_sbatch_warns_of_unconnected_launchers(self):
        def warning(line):
            return self.cluster.run("sbatch", "-N2", "--hold", "--wrap", line).stderr

        self.assertIn("drigs submit --launcher command", warning("srun torchrun train.py"))
        self.assertEqual([warning("torchrun train.py"), warning("srun torchrun --nnodes $SLURM_NNODES train.py")], ["", ""])
