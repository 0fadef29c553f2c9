//! Progress reports for uploads, downloads and long computations, on stderr.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, timeout};

use crate::Screen;
use drigs_core::model::Bytes;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Time between progress lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Awaits a file transfer while showing its progress. The callback `done` returns the number of bytes transferred so far. Nothing
/// is printed if the transfer finishes quickly.
pub async fn show<T>(
    screen: &mut Screen<'_>,
    action: &'static str,
    total: Option<u64>,
    done: &dyn Fn() -> u64,
    transfer: impl Future<Output = T>,
) -> T {
    let mut transfer = std::pin::pin!(transfer);
    let bar = new_bar(action, total);
    let mut last_line = Instant::now();
    loop {
        if let Ok(result) = timeout(REDRAW_INTERVAL, &mut transfer).await {
            return result;
        }
        let done = done().min(total.unwrap_or(u64::MAX));
        bar.set_position(done);
        if bar.is_hidden() && last_line.elapsed() >= LINE_INTERVAL {
            last_line = Instant::now();
            let total = total.map(|total| format!(" of {}", Bytes(total))).unwrap_or_default();
            screen.note(format!("{action}: {}{total}", Bytes(done)));
        }
    }
}

/// Returns a bar for a computation of `total` steps. The bar is drawn only if stderr is a terminal, and is erased when it is dropped.
pub fn steps(action: &'static str, total: u64) -> ProgressBar {
    let template = "{msg} {wide_bar} {percent}%, {elapsed} so far";
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(total)
        .with_style(style)
        .with_message(action)
        .with_finish(ProgressFinish::AndClear)
}

fn new_bar(action: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "{msg} {wide_bar} {bytes}/{total_bytes}, {eta} left")
        }
        None => (ProgressBar::no_length(), "{msg} {bytes}, {bytes_per_sec}"),
    };
    let style = ProgressStyle::with_template(template).expect("the templates are valid");
    bar.with_style(style).with_message(action).with_finish(ProgressFinish::AndClear)
}
