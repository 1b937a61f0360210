//! Applies a log of arbitrary commands and requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| apply::fuzzing::commands(input));
