//! The released paths below `drigs::rest`.

pub use drigs_controller::rest::{AppState, Backend, Origin, Problem, RaftStatus, router};

deprecated_aliases! {
    drigs_controller::rest::Backend as Entrance,
    drigs_controller::rest::RaftStatus as Pulse,
    drigs_controller::rest::AppState as Site,
}
