//! The released paths below `drigs::blocking`.

pub use drigs_controller::blocking::{Actor, BlockingExecutor, Mailbox, PeriodicTask};

deprecated_aliases! {
    drigs_controller::blocking::Actor as Clerk,
    drigs_controller::blocking::Mailbox as Desk,
    drigs_controller::blocking::BlockingExecutor as Hands,
    drigs_controller::blocking::PeriodicTask as Repeated,
}
