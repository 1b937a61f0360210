//! The entry point for fuzzing of command lines, environments and configuration files.

use std::io;
use std::path::Path;

use settings::config::load::{LoadOutcome, System, load};
use settings::line::Line;

/// Loads a configuration from `input`, which has three parts: lines with environment variables, one command
/// line that begins with `cairn` and is split at spaces, and the contents of the configuration file `c.yml`.
///
/// # Panics
/// If loading fails without a message.
pub fn start(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let mut env = Vec::new();
    let mut rest = &text[..];
    let mut args = vec!["cairn".to_owned()];
    while let Some((line, after)) = rest.split_once('\n').or_else(|| (!rest.is_empty()).then_some((rest, "")))
    {
        rest = after;
        if line.starts_with("cairn") {
            args = line.split(' ').map(str::to_owned).collect();
            break;
        }
        let (name, value) = line.split_once('=').unwrap_or((line, ""));
        env.push((name.to_owned(), value.to_owned()));
    }
    // The file gets the original bytes, which need not be UTF-8.
    let file = &input[input.len() - rest.len().min(input.len())..];
    let read = |path: &Path| match path.to_str() {
        Some("c.yml") => Ok(file.to_vec()),
        _ => Err(io::Error::from_raw_os_error(2)),
    };
    let loaded = load(
        &Line::read(&args, |_| false),
        &env,
        &System {
            read: &read,
            default_host: &|_| Some([10, 0, 0, 7].into()),
            is_own_host: &|host| host.starts_with('a'),
            ..System::EMPTY
        },
    );
    match loaded.outcome {
        LoadOutcome::Serve(config) => {
            let _ = config.initial_members(&config.initial_cluster);
        }
        LoadOutcome::Help | LoadOutcome::Version => {}
        LoadOutcome::Refuse(invalid) => assert!(!invalid.message.is_empty(), "a refusal without a word"),
        LoadOutcome::Stop { stderr, code } => {
            let silent = stderr.is_empty() && loaded.notes.is_empty();
            assert!(!silent, "exit {code} without a word");
        }
    }
}

#[cfg(test)]
mod tests {
    /// The corpus of the fuzz target in tests/simulation/fuzz.
    #[test]
    fn fuzz_corpus_inputs_load_or_fail_with_a_message() {
        testkit::corpus("start", super::start);
    }
}
