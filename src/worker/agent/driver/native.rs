//! Runs a job as ordinary processes on the worker's machine, without a container.

mod container;

use std::{collections::BTreeMap, env};

use self::container::is_host_only_proxy;
pub use self::container::reaches_container;
use super::{Work, gang::Gang, gpu_env};
use crate::data::attempt_dir::{Held, Hooks, JobFiles, Launch};
use crate::data::settings::checkpoints::Checkpoints;
use crate::data::settings::command::DEFAULT_UMASK;
use crate::system::env::is_inherited;
use crate::system::env::{
    JOB_USER, LIBRARY_PATH, LOGIN_OWNER, SERVICE_PORT, SERVICE_PREFIX, env_var, is_proxy,
};
use crate::system::network::{self, is_certificate};
use crate::system::{account::Account, env::NONCE};
use drigs_core::model::{
    Collect as _, GpuUuid, Millis, TaskId,
    exports::LeftBehind,
    submit_context::{self, RESOLVED_AT_START, SUBMIT_DIR},
};

/// By default, `torchrun` kills its ranks this long after a stop signal.
const TORCHRUN_SHUTDOWN_TIMEOUT: Millis = Millis::from_secs(30);

/// Builds the settings with which a job starts as a native process. Its environment is based on the agent's. One added variable
/// holds a random value, by which the job's processes can be found later.
pub fn launch(work: &Work) -> Launch {
    let nonce = uuid::Uuid::new_v4().simple().to_string();
    launch_with(work, env::vars_os().filter_map(to_utf8), nonce)
}

/// Builds the command, environment and limits of a job that will run inside a container.
pub fn launch_in_container(work: &Work) -> Launch {
    let adapted = container::adapt(work);
    let mut launch = launch(&adapted);
    launch.env.retain(|name, url| work.env.contains_key(name) || !is_host_only_proxy(name, url));
    // The worker's own paths are not valid there.
    launch.env.retain(|name, _| {
        !is_certificate(name) || adapted.env.contains_key(name) || work.variables.contains_key(name)
    });
    launch
}

fn to_utf8((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

fn launch_with(
    work: &Work,
    inherited: impl Iterator<Item = (String, String)>,
    nonce: String,
) -> Launch {
    let inherited = inherited.chain(work.account.iter().flat_map(Account::env));
    let env = environment(work, inherited, &nonce);
    // Only a container has neither.
    let working_dir =
        work.working_dir.as_ref().or(work.env.get(SUBMIT_DIR)).map_or("/", String::as_str);
    let command = work.gang.as_ref().map_or(work.argv.clone(), |gang| gang.command(&work.argv));
    let wrapper = work.steps.iter().flat_map(|steps| steps.wrapper.clone());
    Launch {
        attempt: work.attempt,
        nonce,
        argv: wrapper.chain(command).collect(),
        ranks: work.gang.as_ref().map(Gang::ranks).unwrap_or_default(),
        portion: work.gang.as_ref().map(Gang::portion),
        working_dir: working_dir.to_owned(),
        preferred_dir: None,
        env,
        umask: submit_context::umask(&work.env).unwrap_or(DEFAULT_UMASK),
        time_limit: work.limits.time,
        lost_after: work.limits.lost_after,
        run_lease: None,
        stop_signal: work.limits.stop_signal,
        grace: work.limits.grace,
        lost_grace: work.limits.lost_grace,
        held: Held {
            epoch: work.epoch,
            cpus: work.cpus,
            memory: work.memory,
            gpus: work.gpus.iter().map(|gpu| GpuUuid::from(gpu.as_str())).collect(),
        },
        log_limit: work.limits.log.0,
        stall_after: work.limits.stall,
        checkpoints: work.checkpoints.clone(),
        files: work.files.clone().map(|files| JobFiles { files, owner: work.account.clone() }),
        container: None,
        apptainer: None,
        groups: Vec::new(),
        account: work.account.clone(),
        hooks: Hooks::default(),
        steps: work.steps.as_ref().map(|steps| steps.settings.clone()),
        stdio: None,
        dirs: None,
        setup: None,
        scratch: Default::default(),
        port_guard: None,
        hides_gpus: false,
    }
}

/// Builds a job's complete environment. Later sources override earlier ones.
fn environment(
    work: &Work,
    inherited: impl Iterator<Item = (String, String)>,
    nonce: &str,
) -> BTreeMap<String, String> {
    let captured = submit_context::captured(&work.env).into_map();
    // Programs prefer `https_proxy` to `HTTPS_PROXY`, so the user's variable replaces both spellings.
    let is_users =
        |name: &str| work.env.keys().chain(captured.keys()).any(|it| it.eq_ignore_ascii_case(name));
    let mut env = inherited
        .filter(|(name, _)| {
            is_inherited(name) || is_certificate(name) || (is_proxy(name) && !is_users(name))
        })
        .into_map();
    if is_anothers_job(work) {
        env.extend([env_var(("DRIGS_CONFIG", String::from("/dev/null")))]);
    }
    if work.steps.is_none() {
        env.extend(defaults(work));
    }
    if work.limits.grace > TORCHRUN_SHUTDOWN_TIMEOUT {
        let seconds = work.limits.grace.0.div_ceil(1000);
        env.extend([env_var(("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", seconds.to_string()))]);
    }
    let extends_path = LeftBehind::of(&work.env).is_some();
    for (name, value) in captured {
        let value = match env.get(&name) {
            // The submitter's machine does not know where this worker's driver is.
            Some(workers) if name == LIBRARY_PATH && *workers != value => {
                format!("{value}:{workers}").trim_matches(':').to_owned()
            }
            // Nor where its other programs are. `--export ALL` gives exactly the submitter's.
            Some(workers) if name == "PATH" && extends_path => {
                let own = workers.split(':').filter(|dir| !value.split(':').any(|it| it == *dir));
                Vec::from_iter([&*value].into_iter().chain(own)).join(":")
            }
            Some(_) | None => value,
        };
        env.insert(name, value);
    }
    env.extend(submit_context::explicit(&work.env));
    if !work.env.keys().any(|it| it.eq_ignore_ascii_case("no_proxy")) {
        network::add_bypass(&mut env);
    }
    for name in RESOLVED_AT_START.into_iter().chain([SERVICE_PORT, SERVICE_PREFIX]) {
        env.extend(work.env.get(name).map(|value| env_var((name, value.clone()))));
    }
    env.extend(identity(work, nonce));
    env.extend(work.variables.clone());
    env.extend(work.user.clone().map(|user| env_var((JOB_USER, user))));
    env.extend(gpu_env::variables(work));
    env.extend(work.checkpoints.iter().flat_map(Checkpoints::env));
    env.extend(work.gang.iter().flat_map(Gang::env));
    env.extend(work.steps.iter().flat_map(|steps| steps.env.clone()));
    env
}

/// Whether the job runs under the worker's account, whose saved login is another user's than the job's.
fn is_anothers_job(work: &Work) -> bool {
    work.account.is_none() && env::var(LOGIN_OWNER).is_ok_and(|it| work.user.as_ref() != Some(&it))
}

/// Returns a job's default environment variables, such as `OMP_NUM_THREADS`, which the user can override. They are not used for a
/// job that starts [steps](drigs_core::model::Steps), because the number of processes that share the CPUs differs from step to
/// step.
fn defaults(work: &Work) -> Vec<(String, String)> {
    let processes = work.gang.as_ref().map_or(1, |gang| u64::from(gang.ranks.max(1)));
    let threads = (work.cpus.0 / 1000 / processes).max(work.threads.unwrap_or(0)).max(1);
    let own = [("PYTHONUNBUFFERED", String::from("1")), ("OMP_NUM_THREADS", threads.to_string())];
    let gang = work.gang.iter().flat_map(Gang::defaults);
    own.map(env_var).into_iter().chain(gang).chain(slurm(work)).collect()
}

fn identity(work: &Work, nonce: &str) -> [(String, String); 7] {
    let attempt = work.attempt;
    [
        ("DRIGS_JOB_ID", attempt.task.job.to_string()),
        ("DRIGS_TASK_ID", attempt.task.index.to_string()),
        ("DRIGS_ATTEMPT", attempt.number.to_string()),
        ("DRIGS_ATTEMPT_ID", attempt.to_string()),
        // An attempt has one allocation, which shares its id.
        ("DRIGS_ALLOCATION_ID", attempt.to_string()),
        ("DRIGS_WORKER_ID", work.worker.clone()),
        (NONCE, nonce.to_owned()),
    ]
    .map(env_var)
}

/// Returns the `SLURM_*` variables that are known only when a job starts, for a script with `#SBATCH` lines that release 0.7.0 has
/// stored without steps.
fn slurm(work: &Work) -> Vec<(String, String)> {
    if !work.env.contains_key("SLURM_JOB_NAME") {
        return Vec::new();
    }
    let TaskId { job, index } = work.attempt.task;
    let node = work.gang.as_ref().map_or(0, |gang| gang.node);
    let mut env =
        vec![("SLURM_NODEID", node.to_string()), ("SLURMD_NODENAME", work.worker.clone())];
    match work.env.contains_key("SLURM_ARRAY_TASK_COUNT") {
        true => env.extend([
            ("SLURM_JOB_ID", format!("{job}_{index}")),
            ("SLURM_ARRAY_JOB_ID", job.to_string()),
            ("SLURM_ARRAY_TASK_ID", index.to_string()),
        ]),
        false => env.push(("SLURM_JOB_ID", job.to_string())),
    }
    // The resources of a job with exclusive nodes are not known at submission.
    if work.env.contains_key("SLURM_JOB_PARTITION") && !work.env.contains_key("SLURM_CPUS_ON_NODE")
    {
        env.push(("SLURM_CPUS_ON_NODE", (work.cpus.0 / 1000).max(1).to_string()));
        env.push(("SLURM_GPUS_ON_NODE", work.gpus.len().to_string()));
    }
    if work.attempt.number > 1 {
        env.push(("SLURM_RESTART_COUNT", (work.attempt.number - 1).to_string()));
    }
    env.into_iter().map(env_var).collect()
}

#[cfg(test)]
pub mod testing {
    use super::*;
    use crate::agent::driver::Limits;
    use drigs_core::model::{AttemptId, Bytes, Epoch, JobId, MilliCpus, Millis, TaskId};

    pub fn account() -> Account {
        Account {
            name: "ann".to_owned(),
            uid: 1001,
            gid: 1001,
            groups: vec![1001, 44],
            home: "/home/ann".to_owned(),
            shell: "/bin/zsh".to_owned(),
        }
    }

    pub fn work() -> Work {
        Work {
            attempt: AttemptId { task: TaskId { job: JobId(12), index: 3 }, number: 1 },
            epoch: Epoch(1),
            worker: "w7".to_owned(),
            user: None,
            account: None,
            argv: vec!["python".to_owned(), "train.py".to_owned()],
            env: BTreeMap::new(),
            working_dir: None,
            host_dir: None,
            own_volumes: Vec::new(),
            gpus: Vec::new(),
            gpu_indices: None,
            gpu_minors: Vec::new(),
            vram: None,
            cpus: MilliCpus(2500),
            threads: None,
            memory: Bytes::from_gib(1),
            limits: Limits {
                time: None,
                lost_after: Some(Millis::from_hours(1)),
                stop_signal: 15,
                grace: Millis::from_secs(30),
                lost_grace: Millis::from_secs(5),
                log: Bytes::from_mib(64),
                stall: None,
            },
            checkpoints: None,
            files: None,
            gang: None,
            steps: None,
            variables: BTreeMap::new(),
            volumes: BTreeMap::new(),
            cache: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::{
        testing::{account, work},
        *,
    };
    use crate::agent::driver::gang::{Start, tests::gang};
    use drigs_core::model::{Bytes, MilliCpus};

    fn check(work: &Work, inherited: &[(&str, &str)], expected: Expect) {
        let inherited =
            inherited.iter().map(|variable| env_var((variable.0, variable.1.to_owned())));
        let launch = launch_with(work, inherited, "n0nce".to_owned());
        let mut text = format!("in {}\n", launch.working_dir);
        for (name, value) in &launch.env {
            text.push_str(&format!("{name}={value}\n"));
        }
        for rank in &launch.ranks {
            text.push_str(&format!("rank {}: {:?}\n", rank.rank, rank.env));
        }
        expected.assert_eq(&text);
    }

    #[test]
    fn only_harmless_variables_of_the_agent_are_passed_on() {
        let agents = [
            ("PATH", "/bin"),
            ("HOME", "/home/ada"),
            ("LANG", "C.UTF-8"),
            ("LC_TIME", "de_DE.UTF-8"),
            ("LD_PRELOAD", "/tmp/evil.so"),
            ("PYTHONHOME", "/opt/python"),
            ("DRIGS_TOKEN", "secret"),
            ("CUDA_VISIBLE_DEVICES", "0,1"),
            ("NCCL_DEBUG", "INFO"),
            ("SLURM_JOB_ID", "1"),
            ("RANK", "4"),
            ("MASTER_ADDR", "elsewhere"),
            ("TORCHELASTIC_RUN_ID", "outer"),
        ];
        check(
            &work(),
            &agents,
            expect![[r#"
            in /
            CUDA_DEVICE_ORDER=PCI_BUS_ID
            CUDA_VISIBLE_DEVICES=
            DRIGS_ALLOCATION_ID=12.3.1
            DRIGS_ATTEMPT=1
            DRIGS_ATTEMPT_ID=12.3.1
            DRIGS_ATTEMPT_NONCE=n0nce
            DRIGS_JOB_ID=12
            DRIGS_TASK_ID=3
            DRIGS_WORKER_ID=w7
            HOME=/home/ada
            LANG=C.UTF-8
            LC_TIME=de_DE.UTF-8
            NVIDIA_VISIBLE_DEVICES=void
            OMP_NUM_THREADS=2
            PATH=/bin
            PYTHONUNBUFFERED=1
        "#]],
        );
    }

    #[test]
    fn report_33_a_users_variables_win_over_the_agents_but_not_over_drigs() {
        let own = [
            ("PATH", "/opt/bin"),
            ("OMP_NUM_THREADS", "1"),
            ("DRIGS_JOB_ID", "99"),
            ("DRIGS_ANYTHING", "x"),
            ("CUDA_VISIBLE_DEVICES", "all"),
            ("NCCL_DEBUG", "WARN"),
        ];
        let work = Work {
            env: own.into_iter().map(|(name, value)| env_var((name, value.to_owned()))).collect(),
            gpus: vec!["GPU-a".to_owned(), "GPU-b".to_owned()],
            working_dir: Some("/data".to_owned()),
            ..work()
        };
        check(
            &work,
            &[("PATH", "/bin"), ("HOME", "/home/ada")],
            expect![[r#"
            in /data
            CUDA_DEVICE_ORDER=PCI_BUS_ID
            CUDA_VISIBLE_DEVICES=GPU-a,GPU-b
            DRIGS_ALLOCATION_ID=12.3.1
            DRIGS_ATTEMPT=1
            DRIGS_ATTEMPT_ID=12.3.1
            DRIGS_ATTEMPT_NONCE=n0nce
            DRIGS_JOB_ID=12
            DRIGS_TASK_ID=3
            DRIGS_WORKER_ID=w7
            HOME=/home/ada
            NCCL_DEBUG=WARN
            NVIDIA_VISIBLE_DEVICES=GPU-a,GPU-b
            OMP_NUM_THREADS=1
            PATH=/opt/bin
            PYTHONUNBUFFERED=1
        "#]],
        );
    }

    #[test]
    fn a_slurm_script_gets_slurm_ids() {
        let slurm_env = |own: &[&str], number| {
            let env = own.iter().map(|name| env_var((name, String::from("10"))));
            let mut work = Work { env: env.collect(), ..work() };
            work.attempt.number = number;
            let env = launch_with(&work, std::iter::empty(), String::new()).env;
            let slurm = env.into_iter().filter(|(name, _)| name.starts_with("SLURM_"));
            slurm.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(slurm_env(&[], 1), "");
        expect!["SLURM_JOB_ID=12 SLURM_JOB_NAME=10 SLURM_NODEID=0"]
            .assert_eq(&slurm_env(&["SLURM_JOB_NAME"], 1));
        expect!["SLURM_ARRAY_JOB_ID=12 SLURM_ARRAY_TASK_COUNT=10 SLURM_ARRAY_TASK_ID=3 SLURM_JOB_ID=12_3 SLURM_JOB_NAME=10 SLURM_NODEID=0 SLURM_RESTART_COUNT=1"]
            .assert_eq(&slurm_env(&["SLURM_JOB_NAME", "SLURM_ARRAY_TASK_COUNT"], 2));
    }

    #[test]
    fn a_vram_share_sets_the_mps_limit() {
        let gpus = vec!["GPU-a".to_owned(), "GPU-b".to_owned()];
        let work = Work { gpus, vram: Some(Bytes::from_gib(20)), ..work() };
        let env = launch_with(&work, std::iter::empty(), String::new()).env;
        assert_eq!(env["CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"], "GPU-a=21504M,GPU-b=21504M");
    }

    #[test]
    fn a_job_gets_its_accounts_home_and_login_variables() {
        let work = Work { user: Some("ann".to_owned()), account: Some(account()), ..work() };
        check(
            &work,
            &[("PATH", "/bin"), ("HOME", "/root"), ("USER", "root")],
            expect![[r#"
                in /
                CUDA_DEVICE_ORDER=PCI_BUS_ID
                CUDA_VISIBLE_DEVICES=
                DRIGS_ALLOCATION_ID=12.3.1
                DRIGS_ATTEMPT=1
                DRIGS_ATTEMPT_ID=12.3.1
                DRIGS_ATTEMPT_NONCE=n0nce
                DRIGS_JOB_ID=12
                DRIGS_JOB_USER=ann
                DRIGS_TASK_ID=3
                DRIGS_WORKER_ID=w7
                HOME=/home/ann
                LOGNAME=ann
                NVIDIA_VISIBLE_DEVICES=void
                OMP_NUM_THREADS=2
                PATH=/bin
                PYTHONUNBUFFERED=1
                SHELL=/bin/zsh
                USER=ann
            "#]],
        );
    }

    #[test]
    fn ranks_get_the_torchrun_variables() {
        let gang = Gang {
            attempt: work().attempt,
            first_rank: 4,
            ranks: 4,
            world_size: 8,
            interface: Some("eth1".to_owned()),
            ..gang(Start::Ranks)
        };
        check(
            &Work { cpus: MilliCpus(8000), gang: Some(gang), ..work() },
            &[],
            expect![[r#"
                in /
                CUDA_DEVICE_ORDER=PCI_BUS_ID
                CUDA_VISIBLE_DEVICES=
                DRIGS_ALLOCATION_ID=12.3.1
                DRIGS_ATTEMPT=1
                DRIGS_ATTEMPT_ID=12.3.1
                DRIGS_ATTEMPT_NONCE=n0nce
                DRIGS_JOB_ID=12
                DRIGS_NODE=1
                DRIGS_NODES=2
                DRIGS_TASK_ID=3
                DRIGS_WORKER_ID=w7
                GLOO_SOCKET_IFNAME=eth1
                GROUP_RANK=1
                GROUP_WORLD_SIZE=2
                LOCAL_WORLD_SIZE=4
                MASTER_ADDR=10.0.0.7
                MASTER_PORT=20001
                NCCL_SOCKET_IFNAME==eth1
                NVIDIA_VISIBLE_DEVICES=void
                OMP_NUM_THREADS=2
                PYTHONUNBUFFERED=1
                ROLE_NAME=default
                ROLE_WORLD_SIZE=8
                TORCHELASTIC_MAX_RESTARTS=3
                TORCHELASTIC_RESTART_COUNT=0
                TORCHELASTIC_RUN_ID=12.3.1
                TORCHELASTIC_USE_AGENT_STORE=False
                TORCH_NCCL_ASYNC_ERROR_HANDLING=1
                WORLD_SIZE=8
                rank 4: {"LOCAL_RANK": "0", "RANK": "4", "ROLE_RANK": "4"}
                rank 5: {"LOCAL_RANK": "1", "RANK": "5", "ROLE_RANK": "5"}
                rank 6: {"LOCAL_RANK": "2", "RANK": "6", "ROLE_RANK": "6"}
                rank 7: {"LOCAL_RANK": "3", "RANK": "7", "ROLE_RANK": "7"}
            "#]],
        );
    }
}
