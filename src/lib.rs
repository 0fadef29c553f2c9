//! DRIGS: a lightweight, highly available scheduler for GPU work.
//!
//! This crate is the only stable Rust API of DRIGS. Connect with [`rpc::client::Client`], call the methods of [`api::Api`], and
//! describe jobs with [`model::JobSpec`]. The crates that it is built from are internal. It is empty on systems other than Linux.

#![cfg(target_os = "linux")]

/// Re-exports items under their released names: `deprecated_aliases! { path::NewName as OldName }`.
macro_rules! deprecated_aliases {
    ($($new:path as $old:ident),* $(,)?) => {$(
        #[deprecated = concat!("use `", stringify!($new), "`")]
        pub use $new as $old;
    )*};
}

mod exports;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod role;

pub use self::exports::{
    api, blob, blocking, cli, controller, model, raft, replay, rest, rpc, scheduler, spec, state,
    store, telemetry, worker,
};
pub use drigs_core::long_version;

deprecated_aliases! { crate::blocking as hands }
