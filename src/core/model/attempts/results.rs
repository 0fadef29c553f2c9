//! The values that a task reports in its results file.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::is_default;

/// What a task wrote to `$DRIGS_RESULTS_FILE`, or the last values of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Results {
    /// The values by name. A number keeps the digits that the task wrote.
    #[serde(default, skip_serializing_if = "is_default")]
    pub values: BTreeMap<String, String>,
    /// Why some or all of the file's values are missing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: Option<String>,
}

impl Results {
    /// Maximum [`size`](Self::size). Every replica enforces it, so changing it needs a feature level.
    pub const MAX_SIZE: usize = 4096;

    /// Returns the number of bytes of text.
    pub fn size(&self) -> usize {
        let values = self.values.iter().map(|(name, value)| name.len() + value.len());
        values.chain(self.error.as_ref().map(String::len)).sum()
    }
}
