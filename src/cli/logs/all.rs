//! `drigs logs --all`: prints the output of all tasks of a job in order.

use futures::{StreamExt as _, stream};

use super::marked;
use crate::cli::{
    Session,
    failure::{Failure, code},
};
use crate::model::{JobSpec, TaskId};
use crate::rpc::{
    api::{Api, ErrorKind, LogRequest},
    output::{self, parts, pieces},
};

/// Number of log streams that are opened concurrently. They are printed one at a time.
const AT_ONCE: usize = 8;

/// Prints the output of every task, using `request` as the template for each.
pub async fn show(
    request: LogRequest,
    spec: &JobSpec,
    session: &mut Session<'_, impl Api>,
) -> Result<(), Failure> {
    let Session { api, screen, .. } = session;
    let api = &*api;
    let indices = spec.indices();
    let width = indices.ranges().last().map_or(0, |(_, last)| last).to_string().len();
    let (part, count) = parts(spec);
    let places = indices.iter().flat_map(|index| (0..count).map(move |number| (index, number)));
    let open = |(index, number): (u32, u32)| {
        let task = TaskId { index, ..request.task };
        let request = part.of(LogRequest { task, ..request.clone() }, number);
        async move { (task, number, output::open(api, request).await) }
    };
    let mut outputs = stream::iter(places).map(open).buffered(AT_ONCE).boxed();
    let (mut waiting, mut missing) = (0, 0);
    while let Some((task, number, output)) = outputs.next().await {
        let mark = match count {
            1 => format!("{:>width$}", task.index),
            _ => format!("{:>width$}:{number}", task.index),
        };
        let shown = match output {
            Ok(output) => marked::print(pieces(mark, output), &request, screen).await,
            Err(error) => Err(error.into()),
        };
        match shown {
            Ok(_) => {}
            Err(trouble) if trouble.kind == Some(ErrorKind::Conflict) => waiting += 1,
            Err(trouble) if trouble.kind.is_some() => {
                screen.note(format!("({task}: {})", trouble.failure.message));
                missing += 1;
            }
            Err(trouble) => return Err(trouble.failure),
        }
    }
    if waiting > 0 {
        screen.note(format!("(no output from {waiting} more that have not started)"));
    }
    match missing {
        0 => Ok(()),
        _ => Err(Failure::quiet(code::FAILED)),
    }
}
