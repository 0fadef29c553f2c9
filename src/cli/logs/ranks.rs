//! What all ranks, or nodes, of a job print, with the number of each before its lines.

use super::{Trouble, marked};
use crate::cli::Session;
use crate::rpc::{
    api::{Api, LogRequest},
    output::{MAX_PARTS, Part, all_parts},
};

/// Living ranks as they print; those of an attempt that is over one after the other. Says which attempt it was.
pub async fn show(
    request: LogRequest,
    part: Part,
    count: u32,
    session: &mut Session<'_, impl Api>,
) -> Result<u32, Trouble> {
    let Session { api, screen, .. } = session;
    let api = &*api;
    if count > MAX_PARTS {
        let (task, name) = (request.task, part.name());
        screen.note(format!(
            "(the first {MAX_PARTS} of {count} {name}s; `drigs logs {task} --{name} N` shows another one)"
        ));
    }
    marked::print(all_parts(api, &request, part, count), &request, screen).await
}
