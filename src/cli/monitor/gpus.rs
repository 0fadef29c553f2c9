//! `drigs gpus`: lists GPUs with their allocations and health.

use clap::Args;

use super::withhold::shown_state;
use crate::{Cell, Failure, Screen, Session, Table, Watch};
use drigs_client::api::GpuView;
use drigs_core::model::ForeignProgram;

#[derive(Args, Clone, Debug)]
pub struct GpusArgs {
    /// Filter by worker
    #[arg(short, long, value_name = "NAME")]
    worker: Option<String>,
    /// Show only GPUs that are available for exclusive use
    #[arg(long)]
    free: bool,
    #[command(flatten)]
    watch: Watch,
}

pub async fn run(args: GpusArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let wanted = |gpu: &GpuView| {
        args.worker.as_ref().is_none_or(|worker| gpu.worker == *worker)
            && (!args.free || is_free(gpu))
    };
    args.watch
        .run(session, async |session| {
            let mut gpus = session.api.gpus(session.consistency).await?;
            if let Some(worker) = &args.worker
                && !gpus.iter().any(|gpu| gpu.worker == *worker)
            {
                must_exist(worker, session).await?;
            }
            gpus.retain(wanted);
            session.screen.show(&gpus, |screen| table(&gpus, screen))
        })
        .await
}

/// Returns whether the GPU is healthy and unallocated. It still counts as free if processes outside DRIGS, such as a desktop, use
/// up to 5% of its VRAM.
fn is_free(gpu: &GpuView) -> bool {
    let (free, total) = (gpu.available_memory_bytes.0, gpu.total_memory_bytes.0);
    gpu.held_by.is_empty() && gpu.state == "HEALTHY" && free >= total - total / 20
}

/// Fails if no worker has this name, so that a misspelled `--worker` gives an error instead of an empty GPU list.
async fn must_exist(name: &str, session: &Session<'_>) -> Result<(), Failure> {
    let workers = session.api.workers(session.consistency).await?;
    if workers.iter().any(|worker| worker.name == name) {
        return Ok(());
    }
    let names: Vec<&str> = workers.iter().map(|worker| worker.name.as_str()).collect();
    let message = format!("no worker `{name}`; known workers: {}", names.join(", "));
    Err(Failure::not_found(message))
}

fn table(gpus: &[GpuView], screen: &Screen<'_>) -> String {
    Table::new(gpus)
        .column("~WORKER", |gpu| &gpu.worker)
        .column("GPU", |gpu| &gpu.device_id)
        .column("~MODEL", |gpu| &gpu.model_name)
        .column(">FREE", |gpu| gpu.available_memory_bytes)
        .column(">MEMORY", |gpu| gpu.total_memory_bytes)
        .column(">USED", |gpu| Cell::optional(gpu.used_memory_bytes))
        .column("STATE", |gpu| Cell::health(shown_state(gpu), "HEALTHY"))
        .column("~HELD BY", |gpu| gpu.held_by.join(","))
        .when(gpus.iter().any(|gpu| !gpu.foreign_programs.is_empty()))
        .column("OUTSIDE DRIGS", |gpu| {
            ForeignProgram::describe(&gpu.foreign_programs, &|at| screen.time(at))
        })
        .when(gpus.iter().any(|gpu| gpu.vram_guard.as_deref() == Some("UNENFORCED")))
        .column("VRAM GUARD", |gpu| Cell::optional(gpu.vram_guard.as_ref()))
        .when(screen.is_wide())
        .column(">FOREIGN", |gpu| Cell::optional(gpu.foreign_memory_bytes))
        .column(">BUSY", |gpu| reading(gpu.utilization_percent, "%"))
        .column(">TEMP", |gpu| reading(gpu.temperature_celsius, "°C"))
        .column(">POWER", |gpu| reading(gpu.power_watts, "W"))
        .column(">CC", |gpu| Cell::optional(gpu.compute_capability))
        .column("UUID", |gpu| &gpu.uuid)
        .column("REASON", |gpu| Cell::optional(gpu.reason.as_ref()))
        .draw(screen)
}

/// Formats a driver reading with its unit. The cell is empty if the driver reported none.
fn reading(value: Option<impl std::fmt::Display>, unit: &str) -> Cell {
    value.map(|value| format!("{value}{unit}")).unwrap_or_default().into()
}
