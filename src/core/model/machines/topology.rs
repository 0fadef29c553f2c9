//! The GPU interconnect topology of one machine, as reported by `nvidia-smi topo -m`.

use std::{fmt, num::NonZeroU8, str::FromStr};

use serde::{Deserialize, Serialize};

/// The link between every two GPUs of a machine. GPUs are counted from 0, in the order of `nvidia-smi`.
///
/// The text form is a lower triangular matrix: one line per GPU after the first, with its links to the preceding GPUs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Topology {
    /// Each GPU's links to the GPUs with a lower index. A pair is stored only once, so its two directions cannot disagree.
    rows: Vec<Vec<Link>>,
}

/// The link between two GPUs, slowest first. Names and meanings follow `nvidia-smi topo -m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display(rename_all = "UPPERCASE")]
pub enum Link {
    /// The link crosses the interconnect between NUMA nodes.
    Sys,
    /// The link crosses the interconnect between the PCIe host bridges of one NUMA node.
    Node,
    /// The link crosses one PCIe host bridge, typically the CPU.
    Phb,
    /// The link crosses several PCIe bridges, but no host bridge.
    Pxb,
    /// The link crosses at most one PCIe bridge.
    Pix,
    /// The GPUs are connected by this many parallel NVLinks.
    #[display("NV{_0}")]
    Nv(NonZeroU8),
}

/// An error from parsing a GPU topology.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct ParseTopologyError {
    /// The line of the error, counted from 1.
    pub line: usize,
    pub problem: String,
}

impl Topology {
    /// Maximum number of GPUs per machine, so that a set of GPUs fits in a `u64`.
    pub const MAX_GPUS: usize = 64;

    /// Parses the output of `nvidia-smi topo -m`, ignoring network cards, affinities and surrounding text.
    ///
    /// # Errors
    /// The GPU matrix is missing, not square or not symmetric, or contains an unknown link type.
    pub fn from_nvidia_smi(text: &str) -> Result<Topology, ParseTopologyError> {
        let text = without_escapes(text);
        let mut lines = (1..)
            .zip(text.lines())
            .map(|(line, text)| (line, text.split_whitespace().collect::<Vec<_>>()))
            .filter(|(_, words)| words.first().is_some_and(|word| is_gpu(word)));
        let Some((header, columns)) = lines.next() else {
            return invalid(
                1,
                "no GPU matrix found; provide the full output of `nvidia-smi topo -m`",
            );
        };
        let mut matrix = Matrix::new(header, &columns)?;
        for (line, words) in lines {
            matrix.add_row(line, &words)?;
        }
        match matrix.next_gpu() {
            Some(gpu) => {
                invalid(header, format!("{gpu} has a column but no row in the topology matrix"))
            }
            None => Ok(matrix.into_topology()),
        }
    }

    /// Returns the number of GPUs.
    pub fn gpus(&self) -> usize {
        self.rows.len()
    }

    /// Returns the link between two GPUs, or `None` if the indices are equal or out of range.
    pub fn link(&self, one: usize, other: usize) -> Option<Link> {
        self.rows.get(one.max(other))?.get(one.min(other)).copied()
    }

    /// Returns the link of every pair of GPUs, once per pair.
    pub fn links(&self) -> impl Iterator<Item = Link> + '_ {
        self.rows.iter().flatten().copied()
    }
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (gpu, row) in self.rows.iter().enumerate().skip(1) {
            let words: Vec<String> = row.iter().map(Link::to_string).collect();
            write!(f, "{}{}", if gpu == 1 { "" } else { "\n" }, words.join(" "))?;
        }
        Ok(())
    }
}

impl FromStr for Topology {
    type Err = ParseTopologyError;

    /// Parses a topology in its `Display` format. An empty string is a machine with one GPU.
    fn from_str(text: &str) -> Result<Self, ParseTopologyError> {
        let mut rows = vec![Vec::new()];
        for (line, words) in (1..).zip(text.lines()) {
            let row: Vec<Link> = words
                .split_whitespace()
                .map(|word| read_link(line, word))
                .collect::<Result<_, _>>()?;
            if row.len() != line {
                let found = row.len();
                return invalid(
                    line,
                    format!("expected {line} links for GPU{line}, found {found}"),
                );
            }
            rows.push(row);
        }
        check_size(rows.len(), rows.len())?;
        Ok(Topology { rows })
    }
}

string_conversions!(Topology);

/// A partially parsed `nvidia-smi` matrix: the GPU column names and the rows read so far.
struct Matrix<'a> {
    gpus: &'a [&'a str],
    /// The matrix rows read so far, each with one GPU's links to all GPUs. A GPU's link to itself is `None`.
    rows: Vec<Vec<Option<Link>>>,
}

impl<'a> Matrix<'a> {
    fn new(line: usize, columns: &'a [&'a str]) -> Result<Self, ParseTopologyError> {
        if columns.get(1) == Some(&"X") {
            return invalid(line, "the header line `GPU0 GPU1 …` is missing");
        }
        let gpus = columns.iter().take_while(|word| is_gpu(word)).count();
        check_size(line, gpus)?;
        Ok(Matrix { gpus: &columns[..gpus], rows: Vec::new() })
    }

    fn next_gpu(&self) -> Option<&'a str> {
        self.gpus.get(self.rows.len()).copied()
    }

    fn add_row(&mut self, line: usize, words: &[&str]) -> Result<(), ParseTopologyError> {
        let (name, size) = (words[0], self.gpus.len());
        self.check_name(line, name)?;
        let Some(links) = words.get(1..=size) else {
            let found = words.len() - 1;
            return invalid(line, format!("expected {size} links for {name}, found {found}"));
        };
        let row = links.iter().map(|word| match *word {
            "X" => Ok(None),
            _ => read_link(line, word).map(Some),
        });
        let row = row.collect::<Result<Vec<_>, _>>()?;
        self.check_symmetry(line, &row)?;
        self.rows.push(row);
        Ok(())
    }

    fn check_name(&self, line: usize, name: &str) -> Result<(), ParseTopologyError> {
        match self.next_gpu() {
            Some(next) if next == name => Ok(()),
            _ if self.gpus[..self.rows.len()].contains(&name) => {
                invalid(line, format!("duplicate row for {name}"))
            }
            Some(next) => invalid(line, format!("expected the row of {next}, found {name}")),
            None => invalid(line, format!("{name} has a row but no column in the topology matrix")),
        }
    }

    fn check_symmetry(&self, line: usize, row: &[Option<Link>]) -> Result<(), ParseTopologyError> {
        let this = self.rows.len();
        let show = |link: &Option<Link>| link.map_or(String::from("X"), |link| link.to_string());
        for (other, link) in row.iter().enumerate() {
            let (from, to, found) = (self.gpus[this], self.gpus[other], show(link));
            if link.is_none() != (this == other) {
                return invalid(
                    line,
                    format!(
                        "the link from {from} to {to} is {found}; the topology matrix must have X on its diagonal and nowhere else"
                    ),
                );
            }
            let back = self.rows.get(other).map_or(link, |row| &row[this]);
            if back != link {
                let back = show(back);
                return invalid(
                    line,
                    format!(
                        "the link from {from} to {to} is {found}, but the reverse is {back}; GPU links must be symmetric"
                    ),
                );
            }
        }
        Ok(())
    }

    fn into_topology(self) -> Topology {
        let below_diagonal =
            |(gpu, row): (usize, Vec<Option<Link>>)| row.into_iter().take(gpu).flatten().collect();
        Topology { rows: self.rows.into_iter().enumerate().map(below_diagonal).collect() }
    }
}

/// Removes ANSI escapes, each up to its first letter. `nvidia-smi` underlines its header even when piped.
fn without_escapes(text: &str) -> String {
    let mut parts = text.split('\x1b');
    let mut plain = String::from(parts.next().unwrap_or_default());
    for part in parts {
        plain += part.split_once(|c: char| c.is_ascii_alphabetic()).map_or("", |(_, rest)| rest);
    }
    plain
}

fn is_gpu(word: &str) -> bool {
    word.strip_prefix("GPU").is_some_and(|index| index.parse::<u32>().is_ok())
}

fn read_link(line: usize, word: &str) -> Result<Link, ParseTopologyError> {
    match word {
        // Old drivers print SOC instead of SYS.
        "SYS" | "SOC" => Ok(Link::Sys),
        "NODE" => Ok(Link::Node),
        "PHB" => Ok(Link::Phb),
        "PXB" => Ok(Link::Pxb),
        "PIX" => Ok(Link::Pix),
        _ => match word.strip_prefix("NV").and_then(|count| count.parse().ok()) {
            Some(count) => Ok(Link::Nv(count)),
            None => invalid(
                line,
                format!(
                    "unknown link type `{word}`; expected NV1, NV2, …, PIX, PXB, PHB, NODE or SYS"
                ),
            ),
        },
    }
}

fn check_size(line: usize, gpus: usize) -> Result<(), ParseTopologyError> {
    match gpus > Topology::MAX_GPUS {
        true => invalid(line, format!("{gpus} GPUs exceed the limit of {}", Topology::MAX_GPUS)),
        false => Ok(()),
    }
}

fn invalid<T>(line: usize, problem: impl Into<String>) -> Result<T, ParseTopologyError> {
    Err(ParseTopologyError { line, problem: problem.into() })
}

#[cfg(test)]
mod tests {
    use std::{
        collections::{BTreeMap, BTreeSet},
        fs,
    };

    use expect_test::{Expect, expect};

    use super::{Link, Topology};

    /// Parses `nvidia-smi` output and compares the topology or the error.
    #[track_caller]
    fn check(text: &str, expected: Expect) {
        expected.assert_eq(&match Topology::from_nvidia_smi(text) {
            Ok(topology) => {
                assert_eq!(topology.to_string().parse().as_ref(), Ok(&topology));
                topology.to_string()
            }
            Err(error) => error.to_string(),
        });
    }

    #[test]
    fn ignores_text_around_the_matrix() {
        let printed = "$ nvidia-smi topo -m\r\n\
            \t\x1b[4mGPU0\tGPU1\tGPU2\tNIC0\tCPU Affinity\tNUMA Affinity\tGPU NUMA ID\x1b[0m\r\n\
            GPU0\t X \tNV4\tSYS\tPIX\t0-7\t0\t\tN/A\r\n\
            GPU1\tNV4\t X \tNODE\tSYS\t0-7\t0\t\tN/A\r\n\
            GPU2\tSYS\tNODE\t X \tSYS\t8-15\t1\t\tN/A\r\n\
            NIC0\tPIX\tSYS\tSYS\t X \t\t\t\r\n\r\n\
            Legend:\r\n\r\n  X    = Self\r\n  SYS  = Connection traversing PCIe as well as …\r\n";
        check(
            printed,
            expect![[r#"
            NV4
            SYS NODE"#]],
        );
        check(
            "  GPU0 GPU1 mlx4_0 CPU Affinity\nGPU0  X   SOC  PHB  0-5\nGPU1 SOC   X   SOC  6-11",
            expect!["SYS"],
        );
        check("\tGPU0\tCPU Affinity\nGPU0\t X \t0-7", expect![[r#""#]]);
    }

    #[test]
    fn reports_invalid_matrices() {
        check(
            "",
            expect!["line 1: no GPU matrix found; provide the full output of `nvidia-smi topo -m`"],
        );
        check(
            "GPU0 X NV1\nGPU1 NV1 X",
            expect!["line 1: the header line `GPU0 GPU1 …` is missing"],
        );
        check(
            "GPU0 GPU1\nGPU0 X NV1",
            expect!["line 1: GPU1 has a column but no row in the topology matrix"],
        );
        check(
            "GPU0 GPU1\nGPU0 X\nGPU1 NV1 X",
            expect!["line 2: expected 2 links for GPU0, found 1"],
        );
        check(
            "GPU0 GPU1\nGPU0 X NV1\nGPU1 NV1 X\nGPU2 NV1 NV1 X",
            expect!["line 4: GPU2 has a row but no column in the topology matrix"],
        );
        check(
            "GPU0 GPU1 GPU2\nGPU0 X NV1 NV1\nGPU2 NV1 NV1 X",
            expect!["line 3: expected the row of GPU1, found GPU2"],
        );
        check("GPU0 GPU1\nGPU0 X NV1\nGPU0 X NV1", expect!["line 3: duplicate row for GPU0"]);
        check(
            "GPU0 GPU1\nGPU0 X NV1\nGPU1 NV2 X",
            expect![
                "line 3: the link from GPU1 to GPU0 is NV2, but the reverse is NV1; GPU links must be symmetric"
            ],
        );
        check(
            "GPU0 GPU1\nGPU0 X X\nGPU1 X X",
            expect![
                "line 2: the link from GPU0 to GPU1 is X; the topology matrix must have X on its diagonal and nowhere else"
            ],
        );
        check(
            "GPU0 GPU1\nGPU0 X NV0\nGPU1 NV0 X",
            expect![
                "line 2: unknown link type `NV0`; expected NV1, NV2, …, PIX, PXB, PHB, NODE or SYS"
            ],
        );
        check(
            "GPU0 GPU1 CPU Affinity\nGPU0 X 0-7",
            expect![
                "line 2: unknown link type `0-7`; expected NV1, NV2, …, PIX, PXB, PHB, NODE or SYS"
            ],
        );
    }

    #[test]
    fn serializes_as_a_triangular_matrix() {
        let topology: Topology = "NV2\nSYS PIX".parse().unwrap();
        assert_eq!((topology.link(0, 2), topology.link(2, 0)), (Some(Link::Sys), Some(Link::Sys)));
        assert_eq!((topology.link(1, 1), topology.link(0, 3)), (None, None));
        assert!(topology.links().map(|link| link.to_string()).eq(["NV2", "SYS", "PIX"]));
        let json = serde_json::to_string(&topology).unwrap();
        expect![[r#""NV2\nSYS PIX""#]].assert_eq(&json);
        assert_eq!(serde_json::from_str::<Topology>(&json).unwrap(), topology);

        let error = serde_json::from_str::<Topology>(r#""NV2\nSYS""#).unwrap_err();
        expect!["line 2: expected 2 links for GPU2, found 1"].assert_eq(&error.to_string());
        let many: Vec<String> = (1..65).map(|gpu| ["PHB"].repeat(gpu).join(" ")).collect();
        assert_eq!(many[..63].join("\n").parse::<Topology>().unwrap().gpus(), 64);
        expect!["line 65: 65 GPUs exceed the limit of 64"]
            .assert_eq(&many.join("\n").parse::<Topology>().unwrap_err().to_string());
    }

    #[test]
    fn published_matrices_are_read() {
        let folder = test_support::root().join("../shared/data/topo");
        let Ok(files) = fs::read_dir(&folder) else {
            return test_support::skip("needs the public GPU topologies");
        };
        let summary = files.map(|file| {
            let file = file.unwrap().path();
            let topology = Topology::from_nvidia_smi(&fs::read_to_string(&file).unwrap()).unwrap();
            assert_eq!(topology.to_string().parse(), Ok(topology.clone()));
            let mut kinds = BTreeMap::new();
            topology.links().for_each(|link| *kinds.entry(link.to_string()).or_insert(0) += 1);
            format!("{}: {} GPUs {kinds:?}", file.file_stem().unwrap().display(), topology.gpus())
        });
        let summary: BTreeSet<String> = summary.collect();
        expect![[r#"
            a100_pcie_4gpu_nv12_bridge_pairs: 4 GPUs {"NV12": 2, "SYS": 4}
            alcf_polaris_4xa100_nv4_reverse_numa: 4 GPUs {"NV4": 6}
            dgx1_v100_hybrid_cube_mesh: 8 GPUs {"NV1": 8, "NV2": 8, "SYS": 12}
            dgx_a100_nv12_10nic: 8 GPUs {"NV12": 28}
            hgx_h100_nv18_12nic: 8 GPUs {"NV18": 28}
            l40s_4gpu_pix_node: 4 GPUs {"NODE": 4, "PIX": 2}
            pcie_6gpu_pix_node_sys: 6 GPUs {"NODE": 4, "PIX": 3, "SYS": 8}
            rtx3090_2gpu_nv4: 2 GPUs {"NV4": 1}
            rtx5060ti_4gpu_all_phb: 4 GPUs {"PHB": 6}
            two_gpu_phb_nonuma: 2 GPUs {"PHB": 1}"#]]
        .assert_eq(&summary.into_iter().collect::<Vec<_>>().join("\n"));
    }
}
