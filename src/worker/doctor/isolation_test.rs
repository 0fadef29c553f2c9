//! The part of the [self-test](super::self_test) that checks that isolation takes nothing from a job.

use super::Check;
use super::test_jobs::{REPORT, TestJobs, ending};
use crate::system::gpu::cuda::exercise::{ARGUMENT, NO_VIDEO, PROGRAM, VIDEO};
use drigs_core::model::{Backend, Container, JobSpec, TaskState};

/// `get_mempolicy` is refused together with the other NUMA calls that NCCL makes. An error other than `EPERM` is the kernel's own.
const SCRIPT: &str = r#"echo '{"written": 1}' >"$DRIGS_RESULTS_FILE"
perl -e 'print((syscall(0 + $ARGV[0], 0, 0, 0, 0, 0) == 0 || $! != 1) ? "allowed\n" : "refused\n")' "$0""#;

pub async fn video(jobs: &mut TestJobs<'_>, model: &str) -> anyhow::Result<Check> {
    const NAME: &str = "video";
    let mut spec = jobs.spec(&[PROGRAM, ARGUMENT, VIDEO], model, None);
    let (task, line) = jobs.run(spec.clone()).await?;
    if task.status == TaskState::Completed {
        let check = if line == NO_VIDEO {
            Check::skipped(NAME, line)
        } else {
            Check::ok(NAME, "a job can start the video decoder")
        };
        return Ok(check);
    }
    spec.remote_mut().no_device_filter = true;
    Ok(match jobs.run(spec).await?.0.status {
        TaskState::Completed => Check::warning(
            NAME,
            format!("this driver's video decoder needs the other GPUs: {line}"),
            "give jobs that use NVDEC or NVENC the flag --no-device-filter",
        ),
        _ => Check::warning(NAME, format!("a job cannot start the video decoder: {line}"), REPORT),
    })
}

pub async fn container(
    jobs: &mut TestJobs<'_>,
    model: &str,
    image: &str,
) -> anyhow::Result<Vec<Check>> {
    let call = libc::SYS_get_mempolicy.to_string();
    let spec = JobSpec {
        backend: Backend::Docker,
        container: Some(Box::new(Container { image: image.to_owned(), ..Container::default() })),
        ..jobs.spec(&["sh", "-c", SCRIPT, &call], model, None)
    };
    // The submission is strict, so it is refused if the worker cannot run it.
    let Ok(job) = jobs.submit_spec(spec).await else {
        return Ok(vec![Check::skipped("container", "the worker takes no container jobs")]);
    };
    let (task, line) = jobs.finish(job).await?;
    if task.status != TaskState::Completed {
        let message = format!("a container with a GPU ended with {}; {line}", ending(&task));
        return Ok(vec![Check::warning(
            "container",
            message,
            "name an image with `sh` and `perl` in --image",
        )]);
    }
    let files = match task.results.is_some() {
        true => Check::ok("container", "a file that a container wrote has reached the worker"),
        false => Check::error(
            "container",
            "a file that a container wrote has not reached the worker",
            REPORT,
        ),
    };
    let message = format!("the NUMA calls of NCCL are {line} in a container");
    let numa = if line == "allowed" {
        Check::ok("numa", message)
    } else {
        Check::error("numa", message, REPORT)
    };
    Ok(vec![files, numa])
}
