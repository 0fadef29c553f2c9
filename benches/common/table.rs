//! Prints result tables and a description of the machine.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
    time::Instant,
};

use anyhow::Context as _;
use comfy_table::{CellAlignment, Table, presets};

use super::latency::Latencies;

const FSYNCS: usize = 200;
/// Approximate size of a small Raft log entry.
const FSYNC_BYTES: usize = 256;

/// A table whose first column says what was measured.
#[derive(Debug)]
pub struct ResultTable {
    table: Table,
    columns: usize,
}

impl ResultTable {
    pub fn new<'a>(headings: impl IntoIterator<Item = &'a str>) -> ResultTable {
        let mut table = Table::new();
        let headings: Vec<&str> = headings.into_iter().collect();
        table.load_style(presets::ASCII_MARKDOWN).set_header(headings.iter().copied());
        ResultTable { table, columns: headings.len() }
    }

    pub fn row(&mut self, label: &str, cells: impl IntoIterator<Item = String>) {
        self.table.add_row([label.to_owned()].into_iter().chain(cells));
    }

    pub fn print(mut self, title: &str) {
        for column in 1..self.columns {
            if let Some(column) = self.table.column_mut(column) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        println!("\n{title}\n\n{}\n", self.table);
    }
}

/// Prints the CPU count, load and disk latency. Results are comparable only within one run.
pub fn print_machine(dir: &Path) -> anyhow::Result<()> {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().unwrap_or_default();
    println!("machine: {cores} cores, Linux {}, load {load} at the start", kernel.trim());
    println!("disk: append of {FSYNC_BYTES} bytes and fdatasync: {}", fsync_times(dir)?);
    Ok(())
}

fn fsync_times(dir: &Path) -> anyhow::Result<Latencies> {
    let path = dir.join(format!("fsync-{}", std::process::id()));
    let times = (|| {
        let mut file = File::create(&path)?;
        (0..FSYNCS)
            .map(|_| {
                let began = Instant::now();
                file.write_all(&[7; FSYNC_BYTES])?;
                file.sync_data()?;
                Ok(began.elapsed())
            })
            .collect::<std::io::Result<Latencies>>()
    })();
    // The file may not have been created.
    let _ = fs::remove_file(&path);
    times.with_context(|| format!("cannot write in {}", dir.display()))
}
