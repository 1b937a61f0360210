//! Replays the inputs that fuzzers have found, as regression tests.

use std::path::Path;

/// Calls `run` with each input in the corpus of a fuzz target; see `tests/simulation/fuzz`.
///
/// # Panics
/// If the corpus is missing or empty.
pub fn corpus(target: &str, mut run: impl FnMut(&[u8])) {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/simulation/fuzz/corpus").join(target);
    let mut inputs = 0;
    for file in directory.read_dir().expect("a corpus") {
        let path = file.expect("a file").path();
        println!("{}", path.display());
        run(&std::fs::read(&path).expect("an input"));
        inputs += 1;
    }
    assert!(inputs > 0, "{} is empty", directory.display());
}
