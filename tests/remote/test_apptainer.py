"""Jobs in the real Apptainer. `extended/test_apptainer_faults.py` has the slower cases."""

import json
import subprocess

from apptainer_helpers import AS_NOBODY, DAEMON, NOBODY, PUBLIC, ApptainerTest, add_apptainer_worker, on, sh
from drigs_testing import wait_for

ENTRY = '#!/bin/sh\nexport VIA=entry\nexec "$@"\n'


class Apptainer(ApptainerTest):
    def test_a_registry_image_keeps_its_settings(self):
        """Apptainer ignores WORKDIR (apptainer/apptainer#2573), and mounts the host's home (nextflow-io/nextflow#2348)."""
        config = {"Entrypoint": ["/app/entry"], "WorkingDir": "/app", "Env": ["PATH=/app:/bin", "A=image", "B=image"]}
        image, _ = self.push("tuned", {"app/entry": ENTRY}, **config)
        script = f'echo $VIA $PWD $A $B $HOME $USER $(id -u) $(ulimit -n) "$0"; touch ~/a /tmp/a; test ! -e {self.shared}'
        for worker, user in (self.own, NOBODY), (self.root, DAEMON):
            job = self.submit(*on(worker), "-e", "B=job", "--ulimit", "nofile=777", *sh(script), '"$(id)"', image=image)
            self.assertEqual(self.output(job), [f'entry /app image job /home/drigs-job {user.pw_name} {user.pw_uid} 777 "$(id)"'])

    def test_a_mounted_home_is_the_home(self):
        home = self.shared / "home"
        home.mkdir()
        home.chmod(0o777)
        shell, mounted = {"HOME": str(home)}, f"--volume={home}:/work"
        for flags, expected in [
            ([mounted], "/work"),
            ([f"--volume={DAEMON.pw_dir}:/own"], "/own"),
            ([f"{mounted}:ro"], "/home/drigs-job"),
            ([mounted, "-e", "HOME=/tmp"], "/tmp"),
        ]:
            self.assertEqual(self.output(self.submit(*on(self.root), *flags, *sh("echo ~"), env=shell)), [expected])
        image = f"--container-image={self.small}"
        args = "slurm", "sbatch", "--wait", "--chdir=/", "-o", "/dev/null", "-w", self.root.name
        self.cluster.drigs(*args, image, "--container-mount-home", "--wrap", "touch ~/job", env=shell)
        self.cluster.drigs(*args, "--wrap", f"HOME={home} srun {image} --container-mount-home sh -c 'touch ~/step'")
        self.cluster.drigs(*args, "--wrap", f"srun {image} --container-mounts={DAEMON.pw_dir}:/own sh -c 'test ~ = /own'")
        self.assertLessEqual({"job", "step"}, {it.name for it in home.iterdir()})

    def test_values_are_not_evaluated(self):
        """The job's variables also must not act as Apptainer's flags (apptainer/singularity#5766)."""
        value = f"$(touch {self.shared}/evaluated) `id` \"a\" 'b' \\\n$HOME"
        self.cluster.drigs("secret", "set", "KEY", input=value)
        flags = "--secret", "KEY", "-e", "APPTAINER_BIND=/missing", "-e", "UID=5", "--volume", f"{self.shared}:/out"
        job = self.submit(*on(self.own), *flags, *sh('printf %s "$KEY" >/out/secret; echo $APPTAINER_BIND'))
        self.assertEqual(self.output(job), ["/missing"])
        self.assertEqual((self.shared / "secret").read_text(), value)
        self.assertFalse((self.shared / "evaluated").exists())
        self.assertIn("cannot pass variables with these names: UID", self.cluster.drigs("logs", job).stdout)

    def test_two_nodes_reach_each_other(self):
        for worker in self.own, self.root:
            worker.shell("iptables -w -F INPUT")
        script = """if [ $DRIGS_NODE = 0 ]; then echo from $(nc -l -p $MASTER_PORT -e sh -c 'head -n 1 >/tmp/peer'; cat /tmp/peer)
            else until echo $DRIGS_NODE $APPTAINER_NAME | nc $MASTER_ADDR $MASTER_PORT 2>/dev/null; do sleep 0.1; done; fi"""
        self.assertIn("from 1 root", "\n".join(self.output(self.submit("-N2", *sh(script)))))

    def test_files_results_and_exec(self):
        (self.cluster.cwd / "note").write_text("uploaded")
        script = """cp note made; echo '{"loss": 1}' >$DRIGS_RESULTS_FILE; echo private >/tmp/t; echo ready
            until [ -e ~/stop ]; do sleep 0.1; done"""
        job = self.submit(*on(self.root), "--files", "note", "--artifacts", "made", *sh(script))
        self.cluster.wait_for_output(job, "ready")
        self.cluster.wait_for_state(job, "RUNNING")
        self.assertEqual(self.cluster.drigs("cp", f"{job}:made", "-").stdout, "uploaded")
        seen = self.cluster.drigs("exec", job, *sh("test ! -e /usr/bin; cat note /tmp/t; exit 7"), check=False)
        self.assertEqual((seen.stdout, seen.returncode), ("uploadedprivate\n", 7))
        self.assertEqual(self.cluster.drigs("ssh", job, "test ! -e /usr/bin && cat note /tmp/t").stdout, "uploadedprivate\n")
        self.cluster.drigs("exec", job, *sh("touch ~/stop"), check=False)
        self.output(job)
        self.assertEqual(self.cluster.drigs("cp", "--from=store", f"{job}:made", "-").stdout, "uploaded")
        self.assertIn("loss", json.dumps(self.cluster.json("inspect", job)["task_list"]))

    def test_the_stop_signal_arrives_once(self):
        """Apptainer passes on a signal that the command has already got as a member of the process group."""
        script = 'trap "echo got; n=1" USR1; echo ready; until [ "$n" ]; do sleep 0.1 || :; done; sleep 1 || :; echo saved'
        job = self.submit(*on(self.own), "--signal", "USR1", *sh(script))
        self.cluster.wait_for_output(job, "ready")
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_output(job, "saved")
        self.assertEqual(self.cluster.drigs("logs", job).stdout.count("got"), 1)

    def test_a_launcher_cannot_shorten_the_grace_period(self):
        program = 'trap "sleep 3; kill \\$! && echo saved" TERM; sleep 600 & echo ready; wait'
        job = self.submit(*on(self.own), *sh(f"trap 'kill $!; sleep 1; kill -9 $!' TERM; /bin/sh -c '{program}' & wait"))
        self.cluster.wait_for_output(job, "ready")
        self.cluster.drigs("cancel", job)
        self.cluster.wait_for_output(job, "saved")

    def test_pulls_and_containers_get_the_workers_proxy_and_certificates(self):
        worker, bundle = add_apptainer_worker(self.cluster, start=False), self.shared / "site.pem"
        bundle.write_text("the site's authority\n")
        proxies = {"https_proxy": "http://10.77.0.9:9", "no_proxy": "10.77.0.9"}
        worker.env.update(proxies, SSL_CERT_FILE=str(bundle), REQUESTS_CA_BUNDLE=str(bundle), PIP_CERT="/missing")
        worker.start()
        self.addCleanup(self.cluster.drigs, "worker", "drain", worker.name)
        self.cluster.wait_for_worker(worker)
        script = "cat $SSL_CERT_FILE $REQUESTS_CA_BUNDLE; echo $https_proxy ${PIP_CERT-unset}"
        self.assertEqual(self.output(self.submit(*on(worker), *sh(script))), ["the site's authority"] * 2 + ["http://10.77.0.9:9 unset"])
        self.assertEqual(self.output(self.submit(*on(worker), "-e", "SSL_CERT_FILE=/mine", *sh("echo $SSL_CERT_FILE"))), ["/mine"])
        job = self.submit(*on(worker), "--", "true", image="registry.invalid/image:1")
        self.cluster.wait_for_state(job, "FAILED")
        self.assertIn("proxyconnect tcp: dial tcp 10.77.0.9:9", self.cluster.json("inspect", job)["ended"]["message"])

    def test_one_pull_for_each_user(self):
        """Concurrent pulls corrupt Apptainer's own cache (apptainer/singularity#3634, nextflow-io/nextflow#1210)."""
        image, layer = self.push("popular", {"app/popular": ""})
        self.registry.is_open.clear()
        self.addCleanup(self.registry.is_open.set)
        job = self.submit(*on(self.root), "--array", "0-1", "--", "true", image=image)
        tasks = f"{job}.0", f"{job}.1"
        wait_for("a task to wait", lambda: any("waiting for" in self.cluster.drigs("logs", it, check=False).stdout for it in tasks))
        self.registry.is_open.set()
        self.cluster.wait_for_state(job, "COMPLETED")
        self.assertEqual(self.registry.requests.count(layer), 1)
        self.output(self.submit(*on(self.root), "--pull", "never", "--", "true", image=image))
        other = self.submit(*on(self.root), "--pull", "never", "--", "true", image=image, token=self.cluster.token("bob"))
        self.cluster.wait_for_state(other, "FAILED")
        self.assertIn("has not pulled it for you", self.cluster.json("inspect", other)["ended"]["message"])

    def test_a_step_has_its_own_image(self):
        """Each task must keep its own GPU variables (NVIDIA/NVFlare#5038), and the image's PATH."""
        tool = '#!/bin/sh\necho $SLURM_PROCID $PWD $A "[${CUDA_VISIBLE_DEVICES-unset}]"\n'
        image, _ = self.push("step", {"app/tool": tool}, Env=["PATH=/app:/bin"])
        flags = f"--container-image={image.replace('/', '#', 1)} --container-mounts={self.shared}:/in:ro --container-workdir=/in"
        script = f"export A='$(id)'; srun -o {self.shared}/step-%t {flags} tool; srun test -e /usr/bin; ! srun {flags} touch new"
        self.cluster.wait_for_state(self.sbatch(script, "-N2"), "COMPLETED")
        for task in 0, 1:
            self.assertEqual((self.shared / f"step-{task}").read_text().splitlines()[-1], f"{task} /in $(id) []")

    def test_bad_input_is_a_start_failure(self):
        (self.shared / "recipe.sif").write_text("Bootstrap: scratch\n")
        for image, flags, message in [
            (self.small.replace("small", "missing"), [], "manifest unknown"),
            ("/missing.sif", [], "the path must exist on the worker"),
            (self.shared / "recipe.sif", [], "is not a SIF file"),
            (None, ["--volume", "/missing:/in"], "cannot mount `/missing` at `/in`: no such file"),
            (None, ["--volume", "/etc:/in:z"], "only the options ro and rw"),
            (None, ["--shm-size", "100T"], "uses the worker's /dev/shm"),
            (None, ["--ulimit", "files=1"], "unknown ulimit `files`"),
        ]:
            with self.subTest(message):
                self.assertIn(message, self.start_failure(*flags, image=image))

    def test_placement_needs_apptainer_for_a_path(self):
        plain = self.cluster.add_worker()
        self.addCleanup(plain.destroy)
        self.addCleanup(self.cluster.drigs, "worker", "drain", plain.name)
        others = f"{self.own.name},{self.root.name}"
        for image, reason in ("/a.sif", "the program apptainer"), (self.small, "Docker or Apptainer"):
            done = self.cluster.drigs("submit", "--exclude", others, "--container", image, "--", "true", check=False)
            self.assertIn(reason, " ".join(done.stderr.split()))

    def test_doctor_gives_the_fix_for_forbidden_namespaces(self):
        """apptainer/apptainer#2360 and #2457. Both limits are those of a user namespace that the test creates."""

        def check(script):
            script += f"; exec setpriv --inh-caps=-all --ambient-caps=-all {PUBLIC}/bin/drigs doctor --local -o json"
            unshare = "unshare", "--user", "--map-current-user", "--keep-caps", "--mount", "sh", "-ec", script
            command = [*self.own.prefix, *AS_NOBODY.split(), *unshare]
            done = subprocess.run(command, env={"PATH": self.own.env["PATH"]}, capture_output=True, text=True)
            return next(it for it in json.loads(done.stdout) if it["name"] == "apptainer")

        self.assertEqual(check(":")["status"], "ok")
        self.assertIn("user.max_user_namespaces = 15000", check("echo 0 >/proc/sys/user/max_user_namespaces")["fix"])
        apparmor = "mount -t tmpfs sysctl /proc/sys/kernel; echo 1 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns"
        fix = check(f"{apparmor}; echo 0 >/proc/sys/user/max_mnt_namespaces")["fix"]
        self.assertIn(f'profile apptainer "{PUBLIC}/apptainer/libexec/apptainer/bin/starter"', fix)
