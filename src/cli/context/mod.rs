//! What every command needs: its connection, session, signals and errors.

pub(crate) mod connect;
pub(crate) mod failure;
pub(crate) mod pages;
pub(crate) mod platform;
pub(crate) mod saved_login;
pub(crate) mod session;
pub(crate) mod signals;
pub(crate) mod upstream;
