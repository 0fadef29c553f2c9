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
mod streams;
mod tokens;
mod told;
mod usage;
mod workers;
