//! The body of a JSON request to any method.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| web::fuzzing::json(input));
