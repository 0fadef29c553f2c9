//! `drigs logs --all`: prints the output of all tasks of a job in order.

use futures::{StreamExt as _, stream};

use super::prefixed;
use crate::{Failure, Session, code};
use drigs_client::api::{
    ErrorKind, LogRequest,
    output::{self, parts, pieces},
};
use drigs_core::model::{JobSpec, TaskId};

/// Number of log streams that are opened concurrently. They are printed one at a time.
const CONCURRENCY: usize = 8;

/// Prints the output of every task of a job, with the same log options for each.
pub async fn show(
    request: LogRequest,
    spec: &JobSpec,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let Session { api, screen, .. } = session;
    let api = *api;
    let indices = spec.indices();
    let width = indices.ranges().last().map_or(0, |(_, last)| last).to_string().len();
    let (part, count) = parts(spec);
    let sources = indices.iter().flat_map(|index| (0..count).map(move |number| (index, number)));
    let open = |(index, number): (u32, u32)| {
        let task = TaskId { index, ..request.task };
        let request = part.of(LogRequest { task, ..request.clone() }, number);
        async move { (task, number, output::open(api, request).await) }
    };
    let mut outputs = stream::iter(sources).map(open).buffered(CONCURRENCY).boxed();
    let (mut waiting, mut missing) = (0, None);
    while let Some((task, number, output)) = outputs.next().await {
        let label = match count {
            1 => format!("{:>width$}", task.index),
            _ => format!("{:>width$}:{number}", task.index),
        };
        let result = match output {
            Ok(output) => prefixed::print(pieces(label, output), &request, screen).await,
            Err(error) => Err(error.into()),
        };
        match result {
            Ok(_) => {}
            Err(error) if error.kind == Some(ErrorKind::Conflict) => waiting += 1,
            Err(error) if error.kind.is_some() => {
                screen.note(format!("({task}: {})", error.message));
                missing = Some(error);
            }
            Err(error) => return Err(error),
        }
    }
    if waiting > 0 {
        screen.note(format!(
            "(number of tasks without output because they have not started: {waiting})"
        ));
    }
    missing.map_or(Ok(()), |last| Err(Failure { code: code::FAILED, ..last }.already_printed()))
}
