//! Lists the GPU architectures for which a library has code, as `cuobjdump --list-elf --list-ptx` does.
//!
//! The ELF section `.nv_fatbin` has one container for each source file, with one entry for each architecture. Both start with a header
//! that has its own size and that of the contents. NVIDIA documents only the container's (`fatbinary.h`).

use std::{fs::File, ops::Range, os::unix::fs::FileExt as _, path::Path};

use object::{
    Endianness, ReadCache,
    elf::FileHeader64,
    read::elf::{FileHeader as _, SectionHeader as _},
};

use drigs_core::model::{ComputeCapability, CudaCode};

const MAGIC: u64 = 0xBA55_ED50;
const PTX: u64 = 1;
const BINARY: u64 = 2;

/// Adds the library's architectures to `code`, until `suffices` accepts them. Returns `None` if it has none, or an unknown format.
pub fn read(
    library: &Path,
    mut code: CudaCode,
    suffices: impl Fn(&CudaCode) -> bool,
) -> Option<CudaCode> {
    let file = File::open(library).ok()?;
    let number = |at: u64, size: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[..size], at).ok().map(|()| u64::from_le_bytes(bytes))
    };
    let Range { start: mut at, end } = section(&file)?;
    while at < end && !(has_code(&code) && suffices(&code)) {
        number(at, 4).filter(|it| *it == MAGIC)?;
        let size = number(at + 8, 8)?;
        at += number(at + 6, 2).filter(|it| *it >= 16)?;
        let next = at.checked_add(size).filter(|it| *it <= end)?;
        while at < next {
            let target = number(at + 28, 4).filter(|it| (10..1000).contains(it))? as u32;
            let target = ComputeCapability { major: target / 10, minor: target % 10 };
            match number(at, 2)? {
                BINARY => _ = code.binaries.insert(target),
                PTX => code.ptx = Some(code.ptx.map_or(target, |it| it.min(target))),
                _ => {}
            }
            at =
                (at + number(at + 4, 4).filter(|it| *it >= 32)?).checked_add(number(at + 8, 8)?)?;
        }
        at = next;
    }
    Some(code).filter(has_code)
}

fn has_code(code: &CudaCode) -> bool {
    !code.binaries.is_empty() || code.ptx.is_some()
}

fn section(file: &File) -> Option<Range<u64>> {
    let data = ReadCache::new(file);
    let header = FileHeader64::<Endianness>::parse(&data).ok()?;
    let endian = header.endian().ok()?;
    let (_, section) =
        header.sections(endian, &data).ok()?.section_by_name(endian, b".nv_fatbin")?;
    let (start, size) = section.file_range(endian)?;
    Some(start..start.checked_add(size)?)
}
