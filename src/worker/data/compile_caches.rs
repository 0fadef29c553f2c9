//! Points compilers to a directory of the job's user that outlives the attempt.

use std::path::{Path, PathBuf};

use super::settings::setup::Entry;
use crate::system::env::TMPDIR;
use drigs_core::model::submit_context::Variables;

/// The end of the directory's name.
const SUFFIX: &str = ".drigs-compiled";
const JAX: &str = "JAX_COMPILATION_CACHE_DIR";
/// Each variable, its subdirectory, and the other variables with which a user can choose that cache's place.
const CACHES: [(&str, &str, &[&str]); 5] = [
    ("TORCHINDUCTOR_CACHE_DIR", "inductor", &[TMPDIR]),
    // `TRITON_CACHE_DIR` would merge Inductor's directories for each GPU, which prevent a race (pytorch/pytorch#92664).
    ("TRITON_HOME", "triton", &["HOME", "TRITON_CACHE_DIR"]),
    ("CUDA_CACHE_PATH", "cuda", &["HOME"]),
    (JAX, "jax", &[]),
    ("VLLM_CACHE_ROOT", "vllm", &["HOME", "XDG_CACHE_HOME"]),
];

/// Returns the directory beside a user's package cache. It is an entry of its own, so that a job without packages does not hold those.
pub fn beside(packages: &Entry) -> Entry {
    Entry(packages.sibling(SUFFIX))
}

/// Returns the directory within a container's cache.
pub fn within(cache: &str) -> PathBuf {
    Path::new(cache).join(SUFFIX)
}

/// Whether a variable's value is a default, which another job or node has passed on.
pub fn is_default(value: &str) -> bool {
    // A list of paths also has the user's own.
    value.starts_with('/') && value.contains(SUFFIX) && !value.contains([',', ':'])
}

/// Returns the variables for the caches in `dir`, except those whose place the user has `chosen`.
pub fn defaults(dir: &Path, nodes: u32, chosen: &Variables) -> Variables {
    let is_chosen = |name: &&str| chosen.get(*name).is_some_and(|it| !is_default(it));
    let mut variables = Variables::new();
    for (name, subdirectory, others) in CACHES {
        // Only JAX's first process writes, so the nodes would disagree about what is compiled (jax-ml/jax#18819).
        if !others.iter().chain([&name]).any(is_chosen) && (name != JAX || nodes <= 1) {
            variables.insert(name.to_owned(), dir.join(subdirectory).display().to_string());
        }
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left_out(nodes: u32, name: &str, value: &str) -> String {
        let set = defaults(Path::new("/c"), nodes, &[(name.into(), value.into())].into());
        Vec::from_iter(CACHES.iter().filter(|it| !set.contains_key(it.0)).map(|it| it.1)).join(" ")
    }

    #[test]
    fn a_users_variable_wins_and_an_inherited_default_does_not() {
        for (name, subdirectory, _) in CACHES {
            assert_eq!(left_out(1, name, "/mine"), subdirectory);
            assert_eq!(left_out(1, name, ""), subdirectory);
            assert_eq!(left_out(1, name, "/other/caches/ann.d.drigs-compiled/x"), "");
        }
        assert_eq!(left_out(1, "HOME", "/mine"), "triton cuda vllm");
        assert_eq!(left_out(1, "TMPDIR", "/mine"), "inductor");
        assert_eq!(left_out(2, "LANG", "C"), "jax");
    }
}
