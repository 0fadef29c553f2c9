//! Checks the NVIDIA driver and each GPU.

use std::{fs, io, path::Path};

use super::{Check, blocking, smi};
use crate::system::gpu::cuda::probe::{Depth, Probe, Verdict, judge};
use crate::system::gpu::nvml::snapshot::{Card, Unavailable, read_cards};
use crate::system::tool::on_path;
use drigs_core::model::counted;

const CUDA: &str = "cuda";
const DRIVER: &str = "driver";
const GPU: &str = "gpu";

/// Returns a one-line description of each GPU of this machine, or a single line that says why no GPU was found.
pub async fn describe_gpus() -> Vec<String> {
    match read_cards().await {
        Ok(cards) if cards.is_empty() => vec![String::from("none")],
        Ok(cards) => cards.iter().enumerate().map(|(index, it)| card(index, it).message).collect(),
        Err(unavailable) => vec![format!("none ({})", no_driver(unavailable).message)],
    }
}

/// Checks the driver and the GPUs. Also returns whether any GPU is readable.
pub(super) async fn checks() -> (Vec<Check>, bool) {
    let cards = match read_cards().await {
        Ok(cards) => cards,
        Err(unavailable) => return (vec![no_driver(unavailable)], false),
    };
    let mut checks = vec![Check::ok(DRIVER, format!("NVML lists {}", counted(cards.len(), "GPU")))];
    checks.extend(cards.iter().enumerate().map(|(index, it)| card(index, it)));
    checks.extend(cuda(&cards).await);
    let mut readings: Vec<Card> = cards.into_iter().flatten().collect();
    let has_gpus = !readings.is_empty();
    match blocking(smi::Report::query).await {
        Ok(report) => {
            readings.extend(read_cards().await.into_iter().flatten().flatten());
            checks.extend(report.compare(&readings));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            checks.push(Check::skipped(
                smi::NAME,
                "nvidia-smi is not in PATH, so the GPU readings from NVML were not cross-checked",
            ));
        }
        Err(error) => checks.push(Check::warning(
            smi::NAME,
            format!("cannot compare the readings of NVML and nvidia-smi: {error}"),
            "install the nvidia-smi that belongs to the loaded driver",
        )),
    }
    (checks, has_gpus)
}

/// Creates no context, because a job may hold any of the GPUs. The worker's own check does, and reports to the list of problems.
async fn cuda(cards: &[Result<Card, String>]) -> Vec<Check> {
    let answer = Probe::default().run(&Depth::Driver).await;
    let check = |card: &Card| match judge(&answer, card.modes) {
        Verdict::Usable => Check::ok(CUDA, "a new process can start CUDA"),
        Verdict::Unknown(cause) => Check::warning(
            CUDA,
            format!("CUDA may not start: {cause}"),
            "if the driver is slow to start, enable nvidia-persistenced; otherwise check that its CUDA library is installed, and run `sudo nvidia-modprobe -u -c 0`",
        ),
        Verdict::Unusable { cause, remedy } => {
            Check::error(CUDA, format!("a GPU is unusable: {cause}"), remedy)
        }
    };
    let mut checks = Vec::from_iter(cards.iter().flatten().map(check));
    checks.dedup();
    checks
}

fn no_driver(unavailable: Unavailable) -> Check {
    match unavailable {
        Unavailable::Broken(error) => Check::error(
            DRIVER,
            error,
            "check that this user can open /dev/nvidiactl; if permissions are not the cause, load the NVIDIA driver (modprobe nvidia), or reboot",
        ),
        Unavailable::Absent(error) if has_nvidia_card() || on_path(smi::NAME).is_some() => {
            Check::error(
                DRIVER,
                format!("cannot load the NVIDIA driver's library: {error}"),
                "install the NVIDIA driver, or add the directory of libnvidia-ml.so.1 to LD_LIBRARY_PATH",
            )
        }
        Unavailable::Absent(_) => Check::skipped(DRIVER, "no NVIDIA GPU or driver found"),
    }
}

/// Whether a display controller made by NVIDIA is on the PCI bus.
fn has_nvidia_card() -> bool {
    let starts = |device: &Path, file: &str, prefix: &str| {
        fs::read_to_string(device.join(file)).is_ok_and(|text| text.starts_with(prefix))
    };
    let devices = fs::read_dir("/sys/bus/pci/devices").into_iter().flatten().flatten();
    devices
        .map(|entry| entry.path())
        .any(|it| starts(&it, "vendor", "0x10de") && starts(&it, "class", "0x03"))
}

fn card(index: usize, card: &Result<Card, String>) -> Check {
    match card {
        Err(problem) | Ok(Card { fault: Some(problem), .. }) => Check::error(
            GPU,
            format!("GPU {index}: {problem}"),
            format!(
                "check this user's access to /dev/nvidia*; if permissions are not the cause, run `drigs worker maintain` and `nvidia-smi --gpu-reset -i {index}`, or reboot"
            ),
        ),
        Ok(card) if card.parts.is_empty() => Check::warning(
            GPU,
            format!("GPU {index}: MIG is enabled, but there are no instances"),
            format!(
                "create MIG instances, or run `drigs worker maintain` and `nvidia-smi -i {index} -mig 0`"
            ),
        ),
        Ok(card) => {
            let parts = card.parts.iter().map(|part| {
                format!("{}, {} of {} MiB in use", part.model, part.used >> 20, part.total >> 20)
            });
            Check::ok(GPU, format!("GPU {index}: {}", parts.collect::<Vec<_>>().join("; ")))
        }
    }
}
