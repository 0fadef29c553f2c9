//! Tests of trees, archives and directories.

mod directories;
mod layers;
mod stat_cache;
mod support;
mod trees;
