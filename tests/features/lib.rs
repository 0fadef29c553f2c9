//! Makes `cargo test -p CRATE` reuse what `cargo test --workspace` has compiled.
//!
//! Cargo gives a dependency only the features that the selected crates ask for, and compiles it and all its dependents again for each
//! set of features. All tests depend on this crate, which asks for the features of the whole workspace. The programs do not.
