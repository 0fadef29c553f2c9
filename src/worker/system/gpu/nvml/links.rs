//! Derives the GPU topology, as `nvidia-smi topo -m` shows it, from NVML's link data.

use super::reader::Links;
use drigs_core::model::topology::Topology;

/// A GPU and its known links to other devices.
#[derive(Clone, Copy, Debug)]
pub struct Connected<'a> {
    pub card: &'a str,
    pub bus: &'a str,
    pub links: Option<&'a Links>,
    /// Whether the GPU is a MIG slice, which cannot use NVLink.
    pub is_slice: bool,
}

/// Returns the topology of `gpus`, or `None` if the driver reports no links.
pub fn topology<'a>(gpus: impl Iterator<Item = Connected<'a>>) -> Option<Topology> {
    let gpus: Vec<Connected<'_>> = gpus.collect();
    let has_links = |gpu: &Connected<'_>| {
        gpu.links.is_some_and(|links| !links.pcie.is_empty() || !links.nvlinks.is_empty())
    };
    if !gpus.iter().any(has_links) {
        return None;
    }
    let row = |(this, gpu): (usize, &Connected<'_>)| {
        let words = gpus[..this].iter().map(|other| between(&gpus, gpu, other));
        words.collect::<Vec<_>>().join(" ")
    };
    let rows: Vec<String> = gpus.iter().enumerate().skip(1).map(row).collect();
    // A topology with too many GPUs to represent is treated as unknown.
    rows.join("\n").parse().ok()
}

fn between(all: &[Connected<'_>], one: &Connected<'_>, other: &Connected<'_>) -> String {
    if one.card != other.card && !one.is_slice && !other.is_slice {
        let direct = count(one, |bus| bus == other.bus).max(count(other, |bus| bus == one.bus));
        // An NVLink peer that is not a GPU is an NVSwitch, which connects all GPUs.
        let is_switch = |bus: &str| all.iter().all(|gpu| gpu.bus != bus);
        let links = direct + count(one, is_switch).min(count(other, is_switch));
        if links > 0 {
            return format!("NV{links}");
        }
    }
    let pcie = |from: &Connected<'_>, to: &Connected<'_>| from.links?.pcie.get(to.bus).cloned();
    pcie(one, other).or_else(|| pcie(other, one)).unwrap_or_else(|| String::from("SYS"))
}

fn count(gpu: &Connected<'_>, matches: impl Fn(&str) -> bool) -> usize {
    let links = gpu.links.map_or(&[][..], |links| &links.nvlinks);
    links.iter().filter(|bus| matches(bus)).count()
}
