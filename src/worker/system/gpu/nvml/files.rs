//! Notices when the driver's libraries are replaced. A process that has loaded the old ones keeps working.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
};

pub struct DriverFiles([PathBuf; 3]);

impl DriverFiles {
    /// Call it when NVML is loaded.
    pub fn find() -> DriverFiles {
        let is_nvml = |it: &PathBuf| it.to_string_lossy().contains("/libnvidia-ml.so");
        let loaded = drigs_client::proc::mapped_files().find(is_nvml).unwrap_or_default();
        // The loader's cache covers a library that is installed in another directory.
        DriverFiles(
            ["libnvidia-ml.so.1", "libcuda.so.1", "/etc/ld.so.cache"]
                .map(|it| loaded.with_file_name(it)),
        )
    }

    pub fn stamp(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for path in &self.0 {
            path.metadata()
                .ok()
                .map(|it| (it.ino(), it.ctime(), it.ctime_nsec()))
                .hash(&mut hasher);
        }
        hasher.finish()
    }
}
