//! Tests of each command's effects and rejections.

mod any_command;
mod attempts;
mod dependencies;
mod gangs;
mod generations;
mod jobs;
mod lifecycle;
mod memory;
mod scale;
mod prefetch;
mod tokens;
mod cluster_events;
mod usage;
mod workers;
