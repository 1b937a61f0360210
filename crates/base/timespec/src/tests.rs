#![allow(clippy::unwrap_used)]

use super::*;

fn utc(text: &str) -> i64 {
    DateTime::parse_from_rfc3339(text).unwrap().timestamp()
}

/// Central European time in 2026.
fn berlin(seconds: i64) -> i32 {
    let summer = utc("2026-03-29T01:00:00Z")..utc("2026-10-25T01:00:00Z");
    if summer.contains(&seconds) { 7_200 } else { 3_600 }
}

fn echo(text: &str, now: &str) -> String {
    parse_in(text, utc(now), &berlin).map_or_else(|error| error.to_string(), |time| time.to_string())
}

const NOON: &str = "2026-12-21T12:00:00+01:00";

#[test]
fn all_accepted_time_forms_parse() {
    let cases: [(&str, &[&str]); 14] = [
        ("2026-12-21 12:00:00 +01:00", &["now", " Now ", "12:00", "12 pm"]),
        ("2026-12-21 11:50:00 +01:00", &["10m", "10 minutes ago", "10m ago", "10min", "-10m", "600000ms"]),
        ("2026-12-21 11:00:00 +01:00", &["1 hour ago", "an hour ago", "11AM", "today 11:00"]),
        ("2026-12-21 10:30:00 +01:00", &["1h30m", "1.5h", "1 hour 30 minutes ago"]),
        ("2026-12-12 09:00:00 +01:00", &["1w2d3h", "9 days 3 hours ago"]),
        ("2026-12-21 00:00:00 +01:00", &["today", "2026-12-21", "12:00 am"]),
        ("2026-12-20 00:00:00 +01:00", &["yesterday", "2026-12-20"]),
        ("2026-12-20 00:00:00 UTC", &["yesterday UTC", "2026-12-20 UTC"]),
        ("2026-12-20 14:05:00 +01:00", &["14:05", "2:05 PM", "Yesterday 14:05", "yesterday at 14:05"]),
        ("2026-12-20 14:05:00 +01:00", &["2026-12-20 14:05", "2026-12-20T14:05", "2026-12-20 14:05:00.123"]),
        ("2026-12-20 14:05:00 UTC", &["14:05 UTC", "14:05Z", "2026-12-20T14:05Z", "2026-12-20T14:05:00Z"]),
        ("2026-12-20 14:05:00 -03:30", &["2026-12-20 14:05:00 -0330", "2026-12-20T14:05:00-03:30"]),
        // It is already the evening of the 21st there.
        ("2026-12-21 14:05:00 +09:00", &["14:05 UTC+9", "14:05 +09"]),
        ("2026-07-01 14:05:00 +02:00", &["2026-07-01 14:05"]),
    ];
    for (expected, texts) in cases {
        for text in texts {
            assert_eq!(echo(text, NOON), expected, "{text}");
        }
    }
    let exact = parse_in("2026-12-20T14:05:00.25Z", utc(NOON), &berlin).unwrap();
    let seconds = utc("2026-12-20T14:05:00Z");
    assert_eq!(exact, Time { seconds, nanos: 250_000_000, offset: 0, is_relative: false });
    for text in ["10m", "14:05 UTC", "yesterday"] {
        assert!(parse_in(text, utc(NOON), &berlin).unwrap().is_relative, "{text}");
    }
}

#[test]
fn other_texts_are_refused() {
    let texts = "|25:00|soon|14|d|ago|0s|2026-13-01 10:00|tomorrow 14:05|01/02/2026|20-12-26|2 months ago|13 pm|\
                 14:05 +25|14:05 ++1|UTC|99999999999999w|-10m ago|2026-12-20-14:05|14:05 +é00";
    for text in texts.split('|') {
        assert_eq!(parse_in(text, utc(NOON), &berlin), Err(Error::Unreadable(text.to_owned())));
    }
    for name in ["CST", "Europe/Berlin"] {
        let result = parse_in(&format!("14:05 {name}"), utc(NOON), &berlin);
        assert_eq!(result, Err(Error::ZoneName(name.to_owned())));
    }
}

#[test]
fn the_repeated_and_the_skipped_hour_are_refused() {
    let advice = "2026-10-25 02:30:00 is ambiguous, because the clocks were set back: \
                  write \"2026-10-25 02:30:00 +02:00\" or \"2026-10-25 02:30:00 +01:00\"";
    assert_eq!(echo("2026-10-25 02:30", NOON), advice);
    assert_eq!(echo("02:30", "2026-10-25T09:00:00+01:00"), advice);
    assert_eq!(echo("02:30", "2026-10-25T02:05:00+01:00"), advice, "it does not mean yesterday");
    assert_eq!(echo("1h", "2026-10-25T02:30:00+01:00"), "2026-10-25 02:30:00 +02:00");
    assert!(echo("2026-03-29 02:30", NOON).contains("does not exist"));
    assert!(echo("02:30", "2026-03-29T09:00:00+02:00").contains("does not exist"));
}

#[test]
fn a_printed_time_parses_back_to_the_same_time() {
    for seconds in (utc("2026-03-28T00:00:00Z")..utc("2026-10-27T00:00:00Z")).step_by(1_799) {
        let time = Time { seconds, nanos: 0, offset: berlin(seconds), is_relative: false };
        assert_eq!(parse_in(&time.to_string(), 0, &|_| -3_600), Ok(time));
        // Without its zone it is the same time, or one of the two that the error offers.
        match parse_in(&format!("{} {}", time.date(), time.clock()), 0, &berlin) {
            Err(Error::Ambiguous(first, second)) => assert!([first, second].contains(&time)),
            other => assert_eq!(other, Ok(time)),
        }
    }
}

#[test]
fn a_zone_without_a_file_is_not_taken_for_utc() {
    for name in ["", "UTC", "XXX-5", "CET-1CEST,M3.5.0,M10.5.0/3"] {
        assert!(is_known_zone(name), "{name}");
    }
    for name in ["Europe/Atlantis", ":Etc/GMT+99", "Berlin"] {
        assert!(!is_known_zone(name), "{name}");
    }
    assert_eq!(["14:05", "today", "14:05 UTC", "10m"].map(needs_zone), [true, true, false, false]);
}
