//! Compatibility with released versions.
