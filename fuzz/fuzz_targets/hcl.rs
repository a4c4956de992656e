#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| causeway_config::fuzz::hcl(data));
