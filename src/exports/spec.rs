//! Parses flags, job files and scripts into a validated `JobSpec`.

pub use drigs_client::spec::{
    Begin, Draft, InputError, MAX_TEXT, Span, SpecFlags, SubmitContext, begin, known_keys,
    nonzero_seconds, one_line_error, pack_texts, parse_error, past_time, priority, read_file,
    read_request, read_script, seconds, shell_entrypoint, strip_bom, to_job_file,
};

deprecated_aliases! {
    drigs_client::spec::InputError as Fault,
    drigs_client::spec::Span as Place,
    drigs_client::spec::SubmitContext as Surroundings,
    drigs_client::spec::one_line_error as condensed,
    drigs_client::spec::past_time as moment,
    drigs_client::spec::nonzero_seconds as some_seconds,
    drigs_client::spec::strip_bom as unmarked,
    drigs_client::spec::to_job_file as written,
}
