//! Commands that set up and check this machine, and the help.

pub(crate) mod aliases;
pub(crate) mod doctor;
pub(crate) mod help;
pub(crate) mod login;
pub(crate) mod skill;
pub(crate) mod whoami;
