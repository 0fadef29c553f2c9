//! Tests of trees, archives and directories.

mod directories;
mod support;
mod trees;
