//! Parses the traces of Muri (SIGCOMM'22), which derive from Microsoft's Philly trace. Times are in milliseconds.

use crate::{
    model::{GpuRequest, JobSpec, MilliCpus, Millis, Request, Timestamp, UserName},
    replay::{
        read::{ReadError, table::Table},
        trace::{Job, Trace},
    },
};

/// Parses a Muri trace. Each job's run time becomes its time limit, because the published results assume known run times.
pub(super) fn read(table: &Table<'_>) -> Result<Trace, ReadError> {
    let mut trace = Trace::default();
    table.rows(|row| {
        let count = row.number("num_gpu", "a number of GPUs")?;
        let submitted_at = Timestamp(row.number("submit_time", "a number of milliseconds")?);
        let run_time = Millis(row.number("duration", "a number of milliseconds")?);
        let gpus = GpuRequest { count, ..GpuRequest::default() };
        trace.jobs.push(Job {
            submitted_at,
            user: UserName::from("philly"),
            run_times: vec![run_time],
            spec: JobSpec {
                name: row.text("model_name").to_owned(),
                request: Request { cpus: MilliCpus(0), gpus, ..Request::default() },
                time_limit: Some(run_time),
                ..JobSpec::default()
            },
            divides: true,
        });
        Ok(())
    })?;
    trace.sort();
    Ok(trace)
}
