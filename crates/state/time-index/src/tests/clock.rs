//! The exact borders of the times that are refused.

use super::*;

fn span(index: u64, (from, until): (i64, i64)) -> Span {
    Span::observed(Moment { time: from, index, revision: 1 }, until)
}

/// The entries 10, 20 and so on were current in these seconds.
fn history(seconds: &[(i64, i64)], now: i64) -> ClockHistory {
    ClockHistory::new(periods((1..).zip(seconds).map(|(at, seconds)| span(10 * at, *seconds))), now)
}

#[test]
fn an_inferred_span_must_fit_both_of_its_neighbours_and_be_in_the_past() {
    let history = history(&[(100, 200), (300, 400)], 500);
    for (index, seconds, fits) in [
        (15, (197, 303), true),
        (15, (196, 303), false),
        (15, (197, 304), false),
        (10, (150, 250), true),
        (20, (401, 503), true),
        (20, (401, 504), false),
    ] {
        assert_eq!(history.admits(span(index, seconds)), fits, "{index} in {seconds:?}");
    }
}

#[test]
fn a_step_back_makes_times_unreliable_as_far_as_the_clock_can_have_been_wrong() {
    for (case, seconds, range) in [
        ("within the resolution", &[(100, 200), (197, 300)][..], None),
        ("beyond it", &[(100, 150), (151, 200), (196, 300)], Some((99, 201))),
        ("after one within it", &[(100, 200), (197, 300), (250, 400)], Some((99, 301))),
        ("after a jump ahead", &[(100, 200), (247, 400), (350, 500)], Some((201, 401))),
        ("after a shorter break", &[(100, 200), (246, 400), (350, 500)], Some((99, 401))),
        ("before a jump ahead", &[(100, 200), (150, 300), (350, 500)], Some((149, 349))),
        ("long after the start", &[(100, 5_000), (4_900, 6_000)], Some((1_299, 5_001))),
        ("long before a jump", &[(100, 200), (150, 5_000), (9_000, 9_100)], Some((149, 3_801))),
        ("into the past", &[(5_000, 10_000), (100, 200)], Some((100, 200))),
        ("from the future", &[(5_000, 10_001), (100, 200)], Some((5_000, 10_001))),
    ] {
        let history = history(seconds, 10_000);
        assert_eq!((0..10_000).step_by(50).find_map(|time| history.unreliable(time)), range, "{case}");
    }
}

#[test]
fn gaps_and_unreliable_times_are_listed_within_the_requested_range() {
    let gaps = history(&[(100, 200), (203, 300), (304, 400)], 500);
    assert_eq!(gaps.unknown(50, 450), [(51, 99), (301, 303), (401, 449)]);
    assert_eq!(gaps.unknown(100, 301), [(301, 301)]);
    assert_eq!(gaps.unknown(100, 300), []);
    assert_eq!(history(&[(100, 200), (150, 300)], 500).unknown(50, 300), [(51, 201)]);
}

#[test]
fn times_are_seconds_since_1970() {
    assert_eq!(time_text(1_700_000_000), "2023-11-14T22:13:20Z");
    assert!((1_700_000_000..17_000_000_000).contains(&unix_time()));
}
