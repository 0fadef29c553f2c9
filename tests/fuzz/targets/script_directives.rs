#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| drigs::fuzz::script_directives(input));
