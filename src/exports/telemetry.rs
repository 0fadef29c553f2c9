//! The released paths below `drigs::telemetry`.

pub use drigs_client::telemetry::{LogFormat, init, print_stderr};

pub mod sanitize {
    pub use drigs_client::telemetry::sanitize::{sanitize, sanitize_with_colours};

    deprecated_aliases! {
        drigs_client::telemetry::sanitize::sanitize as tame,
        drigs_client::telemetry::sanitize::sanitize_with_colours as tame_but_colours,
    }
}

pub mod traces {
    pub use drigs_client::telemetry::traces::{Span, Traces, init, traces};

    deprecated_aliases! {
        drigs_client::telemetry::traces::init as tell,
    }
}

deprecated_aliases! {
    drigs_client::telemetry::print_stderr as say,
    crate::telemetry::sanitize as tame,
}
