//! The list of files in a dry run.

use serde::Serialize;

use drigs_client::spec::files::{Reason, Selection};
use drigs_core::model::Bytes;

/// What `--files` sends and leaves out, by path in the job's working directory. A directory's path ends with a slash.
#[derive(Serialize)]
pub struct Listing {
    sent: Vec<Sent>,
    left_out: Vec<Omitted>,
}

#[derive(Serialize)]
struct Sent {
    path: String,
    size_bytes: u64,
}

#[derive(Serialize)]
struct Omitted {
    path: String,
    reason: Reason,
}

impl Listing {
    pub fn new(selection: &Selection) -> Listing {
        let sent = selection
            .files
            .iter()
            .map(|(name, file)| Sent { path: name.display().to_string(), size_bytes: file.size.0 });
        let left_out = selection.left_out.iter().map(|(name, entry)| {
            let slash = if entry.path.is_dir() && !entry.path.is_symlink() { "/" } else { "" };
            Omitted { path: format!("{}{slash}", name.display()), reason: entry.reason }
        });
        Listing { sent: sent.collect(), left_out: left_out.collect() }
    }

    pub fn sent(&self) -> String {
        lines(self.sent.iter().map(|it| format!("{} ({})", it.path, Bytes(it.size_bytes))))
            .unwrap_or_else(|| String::from("none"))
    }

    pub fn left_out(&self) -> Option<String> {
        lines(self.left_out.iter().map(|it| format!("{} ({})", it.path, it.reason)))
    }
}

fn lines(items: impl Iterator<Item = String>) -> Option<String> {
    let lines: Vec<String> = items.map(|item| item.replace('\n', "\\n")).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}
