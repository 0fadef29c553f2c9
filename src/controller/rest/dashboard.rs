//! Serves the dashboard's embedded static files. See `docs/internals/decisions/0029-dashboard.md`.

use axum::{
    Router,
    http::header::{CACHE_CONTROL, CONTENT_TYPE},
    routing::get,
};

struct File {
    name: &'static str,
    text: &'static str,
}

macro_rules! files {
    ($($name:literal)*) => {
        &[$(File { name: $name, text: include_str!(concat!("dashboard/", $name)) }),*]
    };
}

const FILES: &[File] = files! {
    "index.html" "style.css" "results.css" "icon.svg" "theme.js" "app.js" "api.js" "chart.js" "cluster.js" "curve_data.js" "curves.js" "dialog.js"
    "dom.js" "format.js" "gpus.js" "job.js" "jobs.js" "line_plot.js" "live.js" "memory.js" "metrics.js" "output.js" "output_files.js" "overview.js"
    "parts.js" "queues.js" "remote.js" "results.js" "scale.js" "timeline.js" "workers.js" "yaml.js"
    "actions.js" "session.js"
};

const CHART_LIBRARY: File =
    File { name: "chart.umd.js", text: include_str!(concat!(env!("OUT_DIR"), "/chart.umd.js")) };

/// Serves `index.html` at `/` and other files by name. They contain no cluster data, so they need no token.
pub fn router() -> Router {
    FILES.iter().chain([&CHART_LIBRARY]).fold(Router::new(), |router, &File { name, text }| {
        let path = if name == "index.html" { "" } else { name };
        // `no-cache` keeps browsers from mixing old and new files after an upgrade.
        let headers = [(CONTENT_TYPE, content_type(name)), (CACHE_CONTROL, "no-cache")];
        router.route(&format!("/{path}"), get(async move || (headers, text)))
    })
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs};

    use super::*;

    #[test]
    fn every_file_is_served() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/rest/dashboard");
        let entries = fs::read_dir(dir).unwrap();
        let on_disk = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let served = FILES.iter().map(|file| file.name.to_owned());
        assert_eq!(served.collect::<BTreeSet<_>>(), on_disk.collect::<BTreeSet<_>>());
    }

    /// The checksum is that of `dist/chart.umd.js` in the npm package `chart.js` 4.5.1.
    #[test]
    fn the_chart_library_is_the_unchanged_release() {
        let digest = ring::digest::digest(&ring::digest::SHA256, CHART_LIBRARY.text.as_bytes());
        assert_eq!(
            data_encoding::HEXLOWER.encode(digest.as_ref()),
            "ecc3cd1eeb8c34d2178e3f59fd63ec5a3d84358c11730af0b9958dc886d7652a"
        );
    }
}
