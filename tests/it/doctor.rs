//! `drigs doctor`.
