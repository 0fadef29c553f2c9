//! `drigs gpus`.

use clap::Args;

use crate::cli::{
    Session,
    failure::{Failure, code},
    screen::{Cell, Screen, Table},
    watch::Watch,
};
use crate::rpc::api::{Api, GpuView};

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

pub async fn run(args: GpusArgs, session: &mut Session<'_, impl Api>) -> Result<(), Failure> {
    let wanted = |gpu: &GpuView| {
        args.worker.as_ref().is_none_or(|worker| gpu.worker == *worker)
            && (!args.free || is_free(gpu))
    };
    args.watch
        .run(session, async |session: &mut Session<'_, _>| {
            let mut gpus = session.api.gpus(session.consistency).await?;
            if let Some(worker) = &args.worker
                && !gpus.iter().any(|gpu| gpu.worker == *worker)
            {
                must_exist(worker, session).await?;
            }
            gpus.retain(wanted);
            session.screen.show(&gpus, |screen| table(&gpus, screen).draw(screen))
        })
        .await
}

/// Returns whether the GPU is healthy and unallocated. Foreign processes, such as a desktop, may use up to 5% of its VRAM.
fn is_free(gpu: &GpuView) -> bool {
    let (free, total) = (gpu.available_memory_bytes.0, gpu.total_memory_bytes.0);
    gpu.held_by.is_empty() && gpu.state == "HEALTHY" && free >= total - total / 20
}

/// Distinguishes an unknown worker from a worker without GPUs.
async fn must_exist(name: &str, session: &Session<'_, impl Api>) -> Result<(), Failure> {
    let workers = session.api.workers(session.consistency).await?;
    if workers.iter().any(|worker| worker.name == name) {
        return Ok(());
    }
    let names: Vec<&str> = workers.iter().map(|worker| worker.name.as_str()).collect();
    let message = format!("no worker `{name}`; known workers: {}", names.join(", "));
    Err(Failure::new(code::NOT_FOUND, message))
}

fn table(gpus: &[GpuView], screen: &Screen<'_>) -> Table {
    let narrow = ["~WORKER", "GPU", "~MODEL", ">FREE", ">MEMORY", ">USED", "STATE", "~HELD BY"];
    let wide = [">FOREIGN", ">BUSY", ">TEMP", ">POWER", ">CC", "UUID", "REASON"];
    let more = if screen.is_wide() { &wide[..] } else { &[] };
    // Show the VRAM GUARD column only if some GPU's limits are not enforced.
    let any_unenforced = gpus.iter().any(|gpu| gpu.vram_guard.as_deref() == Some("UNENFORCED"));
    let guard = any_unenforced.then_some("VRAM GUARD");
    let columns = narrow.into_iter().chain(guard).chain(more.iter().copied());
    let mut table = Table::new(columns);
    for gpu in gpus {
        let mut cells: Vec<Cell> = vec![
            (&gpu.worker).into(),
            (&gpu.device_id).into(),
            (&gpu.model_name).into(),
            gpu.available_memory_bytes.into(),
            gpu.total_memory_bytes.into(),
            reading(gpu.used_memory_bytes, ""),
            Cell::health(&gpu.state, "HEALTHY"),
            gpu.held_by.join(",").into(),
        ];
        if any_unenforced {
            cells.push(gpu.vram_guard.as_deref().unwrap_or_default().into());
        }
        if screen.is_wide() {
            let capability = gpu.compute_capability.map(|it| it.to_string());
            cells.extend([
                reading(gpu.foreign_memory_bytes, ""),
                reading(gpu.utilization_percent, "%"),
                reading(gpu.temperature_celsius, "°C"),
                reading(gpu.power_watts, "W"),
                Cell::from(capability.unwrap_or_default()),
                (&gpu.uuid).into(),
                gpu.reason.as_deref().unwrap_or_default().into(),
            ]);
        }
        table.row(cells);
    }
    table
}

/// Formats a driver reading with its unit. The cell is empty if the driver reported none.
fn reading(value: Option<impl std::fmt::Display>, unit: &str) -> Cell {
    value.map(|value| format!("{value}{unit}")).unwrap_or_default().into()
}
