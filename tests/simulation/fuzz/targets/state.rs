//! Installs a database with arbitrary rows, as a snapshot and as a backup.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| apply::fuzzing::state(input));
