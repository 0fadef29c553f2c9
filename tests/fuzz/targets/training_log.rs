#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| drigs::fuzz::training_log(input));
