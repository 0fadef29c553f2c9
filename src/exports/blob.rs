//! The released paths below `drigs::blob`.
