//! Counts the instructions that a single controller executes for each queued submission, with Valgrind.

use std::{fs, path::Path, time::Duration};

use anyhow::Context as _;
use drigs_client::rpc::client::{Client, ClientConfig};
use drigs_core::model::JobSpec;
use futures::future::try_join_all;
use rustix::process::Signal;
use test_lab::detached::{Detached, controller};
use test_support::wait::try_wait_until_async;

use super::lab;

const CLIENTS: u64 = 256;
const CONNECTIONS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(120);

/// The difference between two runs leaves out the controller's start and stop.
pub async fn per_submission(root: &Path, spec: fn(String) -> JobSpec) -> anyhow::Result<u64> {
    let (few, many) = (4, 24);
    let added = count(root, spec, many).await? - count(root, spec, few).await?;
    Ok(added / (CLIENTS * (many - few)))
}

async fn count(root: &Path, spec: fn(String) -> JobSpec, jobs_each: u64) -> anyhow::Result<u64> {
    let scratch = tempfile::tempdir_in(root)?;
    let (dir, profile) =
        (scratch.path().canonicalize()?.join("lab"), root.canonicalize()?.join("cachegrind.out"));
    let flags = ["--controllers", "1", "--workers", "1", "--cpus", "1", "--gpus", "none"];
    let mut processes = Detached::start(lab::program().into(), dir, &flags, &[])?;
    let access = processes.access()?;
    let config = ClientConfig {
        controllers: vec![access.controllers],
        token: Some(access.token),
        deadline: TIMEOUT,
    };
    let clients: Vec<Client> =
        (0..CONNECTIONS).map(|_| Client::new(config.clone())).collect::<Result<_, _>>()?;

    let member = processes.member(&controller(1))?;
    member.kill();
    try_wait_until_async("the controller has exited", TIMEOUT, async || !member.is_alive()).await?;
    let output = format!("--cachegrind-out-file={}", profile.display());
    member.argv.splice(
        ..0,
        ["valgrind", "--tool=cachegrind", "--cache-sim=no", &output].map(String::from),
    );
    hide_auxiliary_vector()?;
    member.restart().context("this measurement needs valgrind")?;
    lab::occupy(&clients[0]).await?;
    try_join_all((0..CLIENTS).zip(clients.iter().cycle()).map(|(id, client)| async move {
        for number in 0..jobs_each {
            lab::submit(client, spec(format!("load-{CLIENTS}-client-{id}-{number}"))).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    member.signal(Signal::TERM);
    try_wait_until_async("the controller has exited", TIMEOUT, async || !member.is_alive()).await?;
    let text = fs::read_to_string(profile)?;
    Ok(text.rsplit_once("summary:").context("the profile has no summary")?.1.trim().parse()?)
}

/// Keeps the controller from crashing under Valgrind, with a seccomp filter on this thread and the processes that it starts.
///
/// rustix asks the kernel for the address of the vDSO with `prctl(PR_GET_AUXV)`, but Valgrind has unmapped that address. The filter
/// makes the call fail, so rustix reads `/proc/self/auxv`, which Valgrind corrects.
#[expect(unsafe_code, reason = "seccomp has no safe wrapper")]
fn hide_auxiliary_vector() -> std::io::Result<()> {
    const PR_GET_AUXV: u32 = 0x4155_5856;
    let step = |code: u32, k, jf| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let (load, compare) = (libc::BPF_LD | libc::BPF_ABS, libc::BPF_JMP | libc::BPF_JEQ);
    // The offsets are those of the call's number and first argument in `seccomp_data`.
    let mut steps = [
        step(load, 0, 0),
        step(compare, libc::SYS_prctl as u32, 3),
        step(load, 16, 0),
        step(compare, PR_GET_AUXV, 1),
        step(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32, 0),
        step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true)?;
    // SAFETY: The kernel copies the program, which outlives the call.
    match unsafe {
        libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program)
    } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
