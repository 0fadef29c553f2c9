//! Checks the operating system: cgroups, Docker, logind, resource limits and the clock. Every function here may block.

use std::{env, fs, path::Path};

use super::{Check, service::Service, tool_output};
use crate::agent::{cgroups, driver::docker::Docker};
use crate::system::logind;
use drigs_client::{
    api::WorkerView,
    proc::{self, LimitValue},
};
use drigs_core::model::{Bytes, Isolation};

/// Lowest open-file limit that passes without a warning. It is high because PyTorch's data loaders hold one file descriptor for
/// each shared tensor.
const MIN_OPEN_FILES: u64 = 16_384;
const MIN_SHARED_MEMORY: Bytes = Bytes::from_mib(512);
pub const DOCKER_SOCKET: &str = "/var/run/docker.sock";
const USE_THE_UNIT: &str = "run the worker from deploy/systemd/drigs-worker.service with cgroup v2, without `--limits false`";
const CHECK_THE_SERVICE: &str = "run `drigs settings set --protection true`; the service also needs root and cgroup v2, and no `--limits false`";

pub fn checks(worker: Option<&WorkerView>, has_gpus: bool) -> Vec<Check> {
    let service = Service::find();
    let service = service.as_ref();
    let mut checks = cgroups(worker, service, has_gpus);
    checks.extend([
        docker(service, has_gpus),
        super::apptainer::check(worker),
        remove_ipc(service),
    ]);
    checks.extend(super::programs::checks(worker));
    checks.extend([limits(service), shared_memory(), clock()]);
    checks
}

fn cgroups(worker: Option<&WorkerView>, service: Option<&Service>, has_gpus: bool) -> Vec<Check> {
    if let Some(reported) = worker.and_then(|worker| worker.confinement.as_ref()) {
        let fix = if service.is_some() { CHECK_THE_SERVICE } else { USE_THE_UNIT };
        return vec![isolation("the running worker", reported, fix)];
    }
    if service.is_some() {
        return vec![Check::skipped(
            "cgroups",
            "drigs-worker.service is running, but no controller reported which resource limits it enforces",
        )];
    }
    let support = cgroups::probe();
    let mut checks =
        vec![isolation("a worker started from this shell", &support.confinement, USE_THE_UNIT)];
    checks.extend(has_gpus.then(|| match support.device_filter {
        Ok(()) => Check::ok("devices", "the kernel can deny jobs access to other jobs' GPUs"),
        Err(error) => {
            let message =
                format!("jobs can open other jobs' GPUs until the worker notices and stops the offending job: {error}");
            Check::warning("devices", message, USE_THE_UNIT)
        }
    }));
    checks
}

fn isolation(subject: &str, isolation: &Isolation, fix: &str) -> Check {
    let missing = match (isolation.memory, isolation.cpus) {
        (true, true) => {
            return Check::ok(
                "cgroups",
                format!("{subject} enforces memory limits and CPU shares"),
            );
        }
        (true, false) => "CPU shares",
        (false, true) => "memory limits",
        (false, false) => "memory limits or CPU shares",
    };
    Check::warning("cgroups", format!("{subject} does not enforce {missing}"), fix)
}

fn docker(service: Option<&Service>, has_gpus: bool) -> Check {
    const NAME: &str = "docker";
    const JOIN_GROUP: &str = "add the worker's user to the group docker, which grants root access (usermod -aG docker drigs), and restart the worker";
    let Some(probed) = Docker::probe(has_gpus) else {
        return Check::skipped(
            NAME,
            "Docker is not installed; jobs with --container need it or Apptainer",
        );
    };
    let service = service.filter(|_| env::var_os("DOCKER_HOST").is_none());
    let service_has_access =
        service.and_then(|it| Some(it.can_write(&fs::metadata(DOCKER_SOCKET).ok()?)));
    if service_has_access == Some(false) {
        return Check::warning(
            NAME,
            format!("drigs-worker.service has no permission to use {DOCKER_SOCKET}"),
            JOIN_GROUP,
        );
    }
    if probed.as_ref().is_ok_and(|it| it.0.mount_obstacle(Path::new("/var/lib")).is_some()) {
        return Check::warning(
            NAME,
            "Docker is a snap, so a worker uses it only if its data directory is in a home",
            "remove the snap, install Docker's own packages, and restart the worker",
        );
    }
    match probed.map_err(|error| error.to_string()) {
        Ok((docker, version)) if docker.lacks_gpu_toolkit() => Check::warning(
            NAME,
            format!("Docker {version} cannot pass GPUs to containers"),
            "install the NVIDIA Container Toolkit, and restart Docker",
        ),
        Ok((_, version)) => Check::ok(NAME, format!("Docker {version} is running")),
        Err(error) if !error.contains("permission denied") => Check::warning(
            NAME,
            error,
            "start Docker (systemctl enable --now docker), or correct DOCKER_HOST",
        ),
        Err(_) if service_has_access.is_some() => Check::skipped(
            NAME,
            "drigs-worker.service has access to Docker, but your user does not, so Docker was not checked",
        ),
        Err(error) => Check::warning(NAME, error, JOIN_GROUP),
    }
}

fn remove_ipc(service: Option<&Service>) -> Check {
    const NAME: &str = "RemoveIPC";
    // A worker that runs as root starts jobs as regular users.
    let is_exempt = service.is_some_and(|it| it.uid != 0 && !logind::applies_to(it.uid));
    match logind::removes_ipc() {
        Err(_) => Check::skipped(
            NAME,
            "cannot check whether a logout deletes the shared memory of jobs: systemd-logind is not available",
        ),
        Ok(false) => Check::ok(NAME, "the shared memory of jobs survives a logout"),
        Ok(true) if is_exempt => Check::ok(
            NAME,
            "jobs run as a system user, so logind keeps their shared memory at logout",
        ),
        Ok(true) => Check::warning(NAME, logind::PROBLEM, logind::FIX),
    }
}

fn limits(service: Option<&Service>) -> Check {
    let (subject, limits) = match service {
        Some(service) => ("drigs-worker.service", proc::limits(service.pid)),
        None => ("this shell", proc::limits("self")),
    };
    match limits.map(|it| [it.max_open_files.hard_limit, it.max_locked_memory.hard_limit]) {
        Ok(limits) => hard_limits(subject, limits, Path::new("/dev/infiniband").exists()),
        Err(error) => {
            Check::skipped("limits", format!("cannot read the limits of {subject}: {error}"))
        }
    }
}

/// Checks the limits of open files and of locked memory. Only the hard limits matter, because a worker raises the soft limits of its jobs.
fn hard_limits(subject: &str, limits: [LimitValue; 2], has_infiniband: bool) -> Check {
    let [files, locked] = limits.map(|it| match it {
        LimitValue::Value(value) => Some(value),
        LimitValue::Unlimited => None,
    });
    let message = format!(
        "{subject} allows {} open files and {} locked memory",
        files.map_or("unlimited".into(), |count| count.to_string()),
        locked.map_or("unlimited".into(), |bytes| Bytes(bytes).to_string()),
    );
    let mut settings = Vec::new();
    if files.is_some_and(|count| count < MIN_OPEN_FILES) {
        settings.push("LimitNOFILE=65536 (for data loaders)");
    }
    if has_infiniband && locked.is_some() {
        settings.push("LimitMEMLOCK=infinity (for InfiniBand)");
    }
    if settings.is_empty() {
        return Check::ok("limits", message);
    }
    let fix = format!(
        "set {} in the worker's systemd unit, or the equivalent limits in /etc/security/limits.conf",
        settings.join(" and ")
    );
    Check::warning("limits", message, fix)
}

fn shared_memory() -> Check {
    const PATH: &str = "/dev/shm";
    match rustix::fs::statvfs(PATH).map(|stat| Bytes(stat.f_bavail.saturating_mul(stat.f_frsize))) {
        Ok(free) if free >= MIN_SHARED_MEMORY => {
            Check::ok(PATH, format!("{} MiB free", free.0 >> 20))
        }
        Ok(free) => Check::warning(
            PATH,
            format!(
                "only {} MiB of shared memory is free; data loaders and NCCL need more",
                free.0 >> 20
            ),
            "enlarge /dev/shm (mount -o remount,size=8G /dev/shm; for a container: --shm-size 8g)",
        ),
        Err(error) => Check::warning(
            PATH,
            error.to_string(),
            "mount a tmpfs at /dev/shm, which jobs need for shared memory",
        ),
    }
}

fn clock() -> Check {
    const NAME: &str = "clock";
    match tool_output("timedatectl", &["show", "--value", "--property=NTPSynchronized"]) {
        Ok(answer) if answer.trim() == "yes" => Check::ok(NAME, "synchronized"),
        Ok(_) => Check::warning(
            NAME,
            "the clock is not synchronized; job times and certificate checks may be wrong",
            "enable NTP (timedatectl set-ntp true), or install chrony",
        ),
        Err(_) => Check::skipped(
            NAME,
            "cannot check whether the clock is synchronized: timedatectl is not available",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_memory_must_be_unlimited_only_with_infiniband() {
        let fix = |locked: &str, has_infiniband| {
            let limits = [LimitValue::Value(524_288), locked.parse().unwrap()];
            hard_limits("this shell", limits, has_infiniband).fix
        };
        assert_eq!((fix("8388608", false), fix("unlimited", true)), (None, None));
        assert!(fix("8388608", true).unwrap().starts_with("set LimitMEMLOCK=infinity"));
    }
}
