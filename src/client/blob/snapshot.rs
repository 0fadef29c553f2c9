//! The names that DRIGS reserves in the tree of a checkpoint or of output files.

/// The file in a tree of output files that describes that tree. Users do not get it.
pub const OUTPUT_MANIFEST: &str = ".drigs-output.json";
/// The file in each tree of a checkpoint that describes that tree.
pub const SNAPSHOT_MANIFEST: &str = ".drigs-checkpoint.json";
/// The directory of a checkpoint's tree that has the job's artifacts.
pub const SNAPSHOT_ARTIFACTS: &str = ".drigs-artifacts";
/// The directory of a checkpoint's tree that has the job's results file, in which secrets are not masked.
pub const SNAPSHOT_RESULTS: &str = ".drigs-results";
/// The directory of a gang's snapshot that has the files which are not restored, because it is uncertain whether they are a whole save.
pub const SNAPSHOT_OTHER: &str = ".drigs-other";
