#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| zmesh_testkit::fuzz::sequence(data));
