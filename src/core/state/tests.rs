//! Tests of each command's effects and rejections.

mod attempts;
mod batch;
mod cluster_events;
mod conditions;
mod datasets;
mod dependencies;
mod failover;
mod gangs;
mod generations;
mod jobs;
mod lifecycle;
mod memory;
mod notify;
mod prefetch;
mod remote;
mod results;
mod retention;
mod scale;
mod shares;
mod sleep;
mod stages;
mod tokens;
mod updates;
mod usage;
mod users;
mod workers;
