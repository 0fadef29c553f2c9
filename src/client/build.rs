//! Compiles every file under `proto/`, without a `protoc` on the machine.

#[path = "build/levels.rs"]
mod levels;

use std::{env, error::Error, fs, path::PathBuf};

use protox::prost_reflect;

const PROTO: &str = "../../proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTO}");
    let mut files: Vec<PathBuf> = fs::read_dir(format!("{PROTO}/drigs/v1"))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    let mut compiler = protox::Compiler::new([PROTO])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    let descriptors = compiler.file_descriptor_set();
    // Tests know all calls by it.
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("calls.bin"), compiler.encode_file_descriptor_set())?;
    let table = fs::read_to_string(format!("{PROTO}/request-levels.txt"))?;
    let levels = levels::generate(&compiler.descriptor_pool(), &table);
    fs::write(
        out.join("levels.rs"),
        levels.map_err(|it| format!("proto/request-levels.txt: {it}"))?,
    )?;
    // Ordered maps, so that equal messages have equal bytes.
    let mut builder = tonic_prost_build::configure().btree_map(".").bytes(".");
    // A job spec is large, and a message is copied several times while it is decoded.
    for prefix in ["", "remote_", "batch_", "exact_", "project_", "serving_", "environment_"] {
        builder = builder.boxed(format!(".drigs.v1.SubmitRequest.{prefix}spec"));
    }
    builder.boxed(".drigs.v1.Command.SubmitJob.spec").compile_fds(descriptors)?;
    Ok(())
}
