//! The names of planted bugs, and when one counts as found.

use sim::hunt::{NOT_BUILT, NOTHING, check_planted, confirmed};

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

#[test]
fn a_failure_counts_only_if_its_seed_passes_without_the_bug() {
    let find = "found at seed 7: a write was lost";
    assert_eq!(
        confirmed(find, |seed| if seed == "7" { NOTHING } else { "" }.to_owned()),
        Ok(find.to_owned())
    );
    // The second is the output of a crash.
    for control in [find, ""] {
        assert!(confirmed(find, |_| control.to_owned()).is_err());
    }
    assert!(confirmed(NOTHING, |_| NOTHING.to_owned()).is_err());
}
