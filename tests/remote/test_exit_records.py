"""A result that the controllers have not committed reaches the worker's disk, however short the task was."""

import signal
import subprocess

from cluster import ClusterTest
from drigs_testing import wait_for

TASKS = 5
# Appends the path of each synced file to LOG.
LOG_SYNCS = r"""
#include <fcntl.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int fd) {
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    int log = open(LOG, O_WRONLY | O_APPEND | O_CLOEXEC);
    path[length] = '\n';
    write(log, path, length + 1);
    close(log);
    return syscall(SYS_fsync, fd);
}
int fdatasync(int fd) { return fsync(fd); }
"""


class ExitRecords(ClusterTest):
    options = {"controllers": 1, "workers": 0}

    def test_a_short_task_is_synced_while_no_controller_answers(self):
        cluster, controller = self.cluster, self.cluster.controllers[0].process
        worker = cluster.add_worker(start=False)
        library, log = worker.dir / "syncs.so", worker.dir / "syncs"
        log.touch()
        flags = ["-shared", "-fPIC", "-w", f'-DLOG="{log}"']
        subprocess.run(["cc", *flags, "-xc", "-", "-o", library], input=LOG_SYNCS, text=True, check=True)
        # Shims get no variables, so the worker's machine gets its own /etc.
        worker.shell(f"cp -a /etc {worker.dir}; echo {library} >{worker.dir}/etc/ld.so.preload; mount --bind {worker.dir}/etc /etc")
        worker.start()
        cluster.wait_for_worker(worker)
        self.addCleanup(controller.send_signal, signal.SIGCONT)

        # Only a task without files leaves its sync for later.
        options = ["--hold", "--export=NONE", "--chdir=/", "--array", f"1-{TASKS}%1"]
        job = cluster.submit(*options, "--", "sh", "-c", f"kill -STOP {controller.pid}")
        # The first task may stop the controller before that has answered.
        release = cluster.spawn(cluster.program, "release", job, stdout=subprocess.DEVNULL)
        for index in range(1, TASKS + 1):
            attempt = worker.data / f"attempts/{job}.{index}.1"
            paths = {str(attempt), str(attempt / "exit.json")}
            wait_for(f"the sync of {attempt}", lambda paths=paths: paths <= set(log.read_text().splitlines()))
            controller.send_signal(signal.SIGCONT)
        release.wait()
        cluster.wait_for_state(job, "COMPLETED")
