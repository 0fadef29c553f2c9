//! Reads the `drigs` program from a release file, which is recognized by its content.

use std::{
    fs::File,
    io::Read,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;

use crate::api::machines::ProgramChunk;

pub struct Program {
    pub bytes: Bytes,
    pub hash: String,
    /// The name in [`std::env::consts::ARCH`].
    pub architecture: &'static str,
}

const ELF: &[u8] = b"\x7fELF";
/// The offset of `e_machine` in an ELF header (elf(5)).
const E_MACHINE: usize = 18;

pub fn read(path: &Path) -> anyhow::Result<Program> {
    let mut magic = Vec::new();
    File::open(path)?.take(8).read_to_end(&mut magic)?;
    let bytes = match &magic[..] {
        _ if magic.starts_with(ELF) => read_limited(File::open(path)?)?,
        b"!<arch>\n" => unpack(path, "dpkg-deb --fsys-tarfile - | tar -xO ./usr/bin/drigs")?,
        [0x1f, 0x8b, ..] => unpack(path, "tar -xzO --wildcards '*/bin/drigs'")?,
        _ => bail!("it is not a DRIGS .deb or .tar.gz, or the Linux program `drigs`"),
    };
    let architecture = match bytes.get(E_MACHINE..E_MACHINE + 2).filter(|_| bytes.starts_with(ELF))
    {
        Some([62, 0]) => "x86_64",
        Some([183, 0]) => "aarch64",
        _ => bail!("its program is for neither x86_64 nor aarch64"),
    };
    Ok(Program { hash: blake3::hash(&bytes).to_string(), bytes: bytes.into(), architecture })
}

/// Returns the output of a shell command that reads the archive from standard input.
fn unpack(archive: &Path, command: &str) -> anyhow::Result<Vec<u8>> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(File::open(archive)?).stdout(Stdio::piped());
    let mut child = shell.spawn()?;
    let bytes = read_limited(child.stdout.take().context("no pipe")?);
    let (status, bytes) = (child.wait()?, bytes?);
    ensure!(status.success(), "`{command}` failed; download the package again");
    Ok(bytes)
}

fn read_limited(source: impl Read) -> anyhow::Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), ProgramChunk::MAX_PROGRAM_SIZE);
    source.take(limit + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= limit, "its program exceeds the limit of {} GiB", limit >> 30);
    Ok(bytes)
}
