//! Tests of each command's effects and rejections.

mod any_command;
mod attempts;
mod cluster_events;
mod dependencies;
mod gangs;
mod generations;
mod jobs;
mod lifecycle;
mod memory;
mod notify;
mod prefetch;
mod remote;
mod scale;
mod tokens;
mod usage;
mod workers;
