//! Copies Chart.js out of the crate that ships it, so that the programs contain none of that crate's code.

use std::{env, error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    let file = Path::new(&env::var("OUT_DIR")?).join("chart.umd.js");
    Ok(fs::write(file, rustlavel_chart::plugin::CHART_JS)?)
}
