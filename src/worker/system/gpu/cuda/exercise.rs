//! The program that the jobs of `drigs doctor --self-test` run.

use std::{
    env,
    io::{self, Write as _},
    path::Path,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::bail;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::library::{Cuda, Error};
use crate::system::{
    env::{DEFAULT_MPS_SOCKET, MPS, NONCE},
    sys, tool,
};
use drigs_core::model::Bytes;

/// What a job has found in the mode [`OBSERVE`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Observed {
    pub visible: i32,
    pub uuid: Uuid,
    /// The number of devices without `CUDA_VISIBLE_DEVICES`.
    pub accessible: Option<i32>,
    pub was_paused: bool,
    pub nonce: String,
}

/// In a job's process, this is the worker's program.
pub const PROGRAM: &str = "/proc/self/exe";
pub const ARGUMENT: &str = "__cuda-exercise";
/// Uses [`SMALL`] until it has been paused, and prints [`Observed`].
pub const OBSERVE: &str = "observe";
/// Holds [`LARGE`] until it is killed, or for [`MAX_TIME`].
pub const HOLD: &str = "hold";
/// The output of [`HOLD`] if MPS has enforced the job's share.
pub const REFUSED: &str = "was refused that memory by MPS";
/// Starts the video decoder, and prints [`NO_VIDEO`] if its library is missing.
pub const VIDEO: &str = "video";
pub const NO_VIDEO: &str = "the driver has no video library";
const OUT_OF_MEMORY: u32 = 2;
const COUNT: &str = "count";
pub const SMALL: Bytes = Bytes::from_mib(128);
pub const LARGE: Bytes = Bytes::from_mib(768);
/// The length of each pause, and of the time between two.
pub const PAUSE: Duration = Duration::from_secs(2);
pub const MAX_TIME: Duration = Duration::from_secs(20);

/// Runs the program and exits, if this process was started as it.
pub fn run_if_asked() {
    let Some(mut arguments) = sys::helper_arguments(ARGUMENT) else { return };
    let result = run(&arguments.next().unwrap_or_default().to_string_lossy());
    let code = result.is_err().into();
    let _ = writeln!(io::stdout(), "{}", result.unwrap_or_else(|error| error.to_string()));
    sys::exit_now(code)
}

fn run(mode: &str) -> anyhow::Result<String> {
    let cuda = Cuda::open(None)?;
    match mode {
        COUNT => Ok(cuda.count()?.to_string()),
        HOLD => {
            let has_mps = env::var_os(MPS).is_some() || Path::new(DEFAULT_MPS_SOCKET).exists();
            match cuda.allocate(LARGE.0 as usize) {
                Err(Error::Code { code: OUT_OF_MEMORY, .. }) if has_mps => bail!(REFUSED),
                allocated => allocated?,
            };
            sleep(MAX_TIME);
            Ok(format!("nothing stopped the process within {MAX_TIME:?}"))
        }
        VIDEO => Ok(cuda.query_decoder().transpose()?.map_or(NO_VIDEO, |()| "").to_owned()),
        OBSERVE => Ok(serde_json::to_string(&observe(&cuda)?)?),
        _ => bail!("unknown mode `{mode}`; use the worker's version of DRIGS"),
    }
}

fn observe(cuda: &Cuda) -> anyhow::Result<Observed> {
    let buffer = cuda.allocate(SMALL.0 as usize)?;
    let mut unrestricted = Command::new(PROGRAM);
    let accessible = tool::output(
        unrestricted.args([ARGUMENT, COUNT]).env_remove("CUDA_VISIBLE_DEVICES"),
        MAX_TIME,
    );
    let (began, mut was_paused) = (Instant::now(), false);
    while !was_paused && began.elapsed() < MAX_TIME {
        let step = Instant::now();
        cuda.verify(&buffer)?;
        sleep(Duration::from_millis(10));
        was_paused = step.elapsed() > PAUSE * 9 / 10;
    }
    cuda.verify(&buffer)?;
    Ok(Observed {
        visible: cuda.count()?,
        uuid: cuda.uuid()?,
        accessible: accessible.ok().and_then(|it| it.trim().parse().ok()),
        was_paused,
        nonce: env::var(NONCE)?,
    })
}
