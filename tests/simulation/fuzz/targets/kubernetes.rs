//! A stored Kubernetes object, and its key.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| kubernetes::fuzzing::object(input));
