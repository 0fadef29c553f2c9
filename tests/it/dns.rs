//! Name lookups never delay a caller that has another address to try.
