//! A certificate, and a revocation list.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| tls::fuzzing::certificate(input));
