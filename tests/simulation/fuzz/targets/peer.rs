//! Messages of another member, on streams and in requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| peer::fuzzing::decode_input(input));
