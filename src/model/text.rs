//! Decoding of text files.
