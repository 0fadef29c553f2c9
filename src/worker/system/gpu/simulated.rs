//! Parses simulated GPUs: `2xT4`, `8xA100-80GB`, `1xH100+2xT4`, or a JSON file that lists models.

use std::{path::Path, str::FromStr};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use uuid::Uuid;

use drigs_core::model::{Bytes, ComputeCapability, Gpu, GpuHealth, GpuUuid};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Simulated {
    models: Vec<Model>,
}

/// One simulated GPU.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Model {
    model: String,
    /// VRAM, such as `16G`.
    #[serde(deserialize_with = "read_bytes")]
    memory: Bytes,
    compute_capability: Option<ComputeCapability>,
}

/// The GPU models that can be simulated by name. Each entry has the name, the VRAM in MiB as `nvidia-smi` reports it, and the
/// compute capability.
const KNOWN: &[(&str, u64, (u32, u32))] = &[
    ("P100", 16_384, (6, 0)),
    ("V100", 16_384, (7, 0)),
    ("T4", 15_360, (7, 5)),
    ("RTX2080TI", 11_264, (7, 5)),
    ("RTX3090", 24_576, (8, 6)),
    ("A10", 23_028, (8, 6)),
    ("A40", 46_068, (8, 6)),
    ("A100", 40_960, (8, 0)),
    ("RTX4090", 24_564, (8, 9)),
    ("L4", 23_034, (8, 9)),
    ("L40S", 46_068, (8, 9)),
    ("H100", 81_559, (9, 0)),
    ("H200", 143_771, (9, 0)),
    ("B200", 183_359, (10, 0)),
];

const MAX_GPUS: usize = 64;

impl Simulated {
    pub fn gpus(&self, worker: Uuid) -> Vec<Gpu> {
        (0..)
            .zip(&self.models)
            .map(|(index, model)| Gpu {
                uuid: uuid_of(worker, index),
                index,
                model: model.model.clone(),
                memory: model.memory,
                compute_capability: model.compute_capability,
                health: GpuHealth::Healthy,
            })
            .collect()
    }
}

/// Returns a GPU UUID that is stable across restarts and unique to the worker.
fn uuid_of(worker: Uuid, index: u32) -> GpuUuid {
    let hash = blake3::hash(format!("{worker} simulated GPU {index}").as_bytes());
    let bytes: [u8; 16] = hash.as_bytes()[..16].try_into().expect("a hash has 32 bytes");
    GpuUuid::new(format!("GPU-{}", Uuid::from_bytes(bytes)))
}

impl FromStr for Simulated {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let models = match text.ends_with(".json") {
            true => read_file(Path::new(text))?,
            false => parse_groups(text)?,
        };
        ensure!(
            (1..=MAX_GPUS).contains(&models.len()),
            "cannot simulate {} GPUs; the count must be 1 to {MAX_GPUS}",
            models.len()
        );
        Ok(Simulated { models })
    }
}

fn read_file(path: &Path) -> anyhow::Result<Vec<Model>> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| {
        format!(
            "{} is not a list like [{{\"model\": \"T4\", \"memory\": \"16G\", \"compute_capability\": \"7.5\"}}]",
            path.display()
        )
    })
}

fn parse_groups(text: &str) -> anyhow::Result<Vec<Model>> {
    let mut models = Vec::new();
    for group in text.split('+') {
        let (count, name) = group
            .split_once('x')
            .and_then(|(count, name)| Some((count.parse::<usize>().ok()?, name)))
            .with_context(|| {
                format!("`{group}` is not COUNTxMODEL (such as 2xT4 or 8xA100-80GB)")
            })?;
        ensure!(
            (1..=MAX_GPUS).contains(&count),
            "cannot simulate {count} {name} GPUs; the count must be 1 to {MAX_GPUS}"
        );
        models.extend(std::iter::repeat_n(parse_model(name)?, count));
    }
    Ok(models)
}

fn parse_model(name: &str) -> anyhow::Result<Model> {
    let (base, size) = match name.rsplit_once('-') {
        Some((base, size)) => (base, Some(Bytes::parse(size, Bytes::from_gib(1))?)),
        None => (name, None),
    };
    let known = KNOWN.iter().find(|(known, _, _)| known.eq_ignore_ascii_case(base));
    let real = known.map(|(_, mib, _)| Bytes::from_mib(*mib));
    // `H100-80GB` is the same card as `H100`.
    let memory =
        real.filter(|real| size.is_none_or(|size| size == Gpu::advertised_size(*real))).or(size);
    let Some(memory) = memory else {
        let names: Vec<&str> = KNOWN.iter().map(|(name, _, _)| *name).collect();
        bail!(
            "unknown GPU model `{base}`; append its VRAM ({base}-24GB), or use one of {}",
            names.join(", ")
        );
    };
    let capability =
        known.map(|(_, _, (major, minor))| ComputeCapability { major: *major, minor: *minor });
    Ok(Model { model: name.to_owned(), memory, compute_capability: capability })
}

fn read_bytes<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let text = String::deserialize(deserializer)?;
    Bytes::parse(&text, Bytes(1)).map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    fn check(spec: &str, expected: Expect) {
        let text = match spec.parse::<Simulated>() {
            Ok(simulated) => simulated
                .gpus(Uuid::nil())
                .iter()
                .map(|gpu| {
                    format!(
                        "{} {} {:?}\n",
                        gpu.model,
                        gpu.memory,
                        gpu.compute_capability.map(|it| it.to_string())
                    )
                })
                .collect(),
            Err(error) => format!("{error:#}\n"),
        };
        expected.assert_eq(&text);
    }

    #[test]
    fn groups_of_known_and_named_models() {
        check(
            "1xT4+1xA100-80GB",
            expect![[r#"
            T4 15G Some("7.5")
            A100-80GB 80G Some("8.0")
        "#]],
        );
        check(
            "1xMyCard-12G",
            expect![[r#"
            MyCard-12G 12G None
        "#]],
        );
    }

    #[test]
    fn invalid_specs_are_explained() {
        check(
            "T4",
            expect![[r#"
            `T4` is not COUNTxMODEL (such as 2xT4 or 8xA100-80GB)
        "#]],
        );
        check(
            "0xT4",
            expect![[r#"
                cannot simulate 0 T4 GPUs; the count must be 1 to 64
            "#]],
        );
        check(
            "2xFoo",
            expect![[r#"
                unknown GPU model `Foo`; append its VRAM (Foo-24GB), or use one of P100, V100, T4, RTX2080TI, RTX3090, A10, A40, A100, RTX4090, L4, L40S, H100, H200, B200
            "#]],
        );
        check(
            "2xFoo-lots",
            expect![[r#"
            `lots` is invalid: expected an amount of memory (such as 512M, 16GB or 1.5T)
        "#]],
        );
    }

    #[test]
    fn uuids_are_stable_and_unique() {
        let simulated: Simulated = "2xT4".parse().unwrap();
        let (a, b) = (Uuid::from_u128(1), Uuid::from_u128(2));
        assert_eq!(simulated.gpus(a), simulated.gpus(a));
        assert_ne!(simulated.gpus(a)[0].uuid, simulated.gpus(b)[0].uuid);
        assert_ne!(simulated.gpus(a)[0].uuid, simulated.gpus(a)[1].uuid);
    }
}
