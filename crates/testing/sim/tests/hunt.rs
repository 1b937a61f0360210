//! The names of planted bugs.

use sim::hunt::{NOT_BUILT, check_planted};

#[test]
fn an_unknown_name_is_an_error() {
    let result = check_planted("skip-fsnyc");
    assert!(result.is_err_and(|error| error.starts_with("no such planted bug: skip-fsnyc;")));
}

#[test]
fn the_bugs_of_both_simulators_need_only_the_feature() {
    let expected = if cfg!(feature = "planted") { Ok(()) } else { Err(NOT_BUILT.to_owned()) };
    assert_eq!(check_planted("skip-fsync"), expected);
    assert_eq!(check_planted("joint-forever"), expected);
}
