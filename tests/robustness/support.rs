//! Helpers that are shared with other suites.

pub(crate) use tests::support::{Rng, count, get, post, refusal, request};
