//! Tests of trees, archives and directories.
