//! The heads of HTTP/2 requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| transport::fuzzing::hpack(input));
