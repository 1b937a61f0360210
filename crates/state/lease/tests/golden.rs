//! The commands of the scripts in `tests/golden`.

use std::time::Duration;

use lease::{Config, LeaseId, Lessor, PrimaryTerm, Renewal};

struct Session {
    config: Config,
    lessor: Lessor,
    /// The previous primary term.
    before: Option<PrimaryTerm>,
    now: Duration,
}

impl Session {
    fn run(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| words[at].parse::<i64>().unwrap();
        let id = |at: usize| LeaseId(number(at));
        let seconds = |at: usize| Duration::from_secs_f64(words[at].parse().unwrap());
        let lessor = &mut self.lessor;
        let now = self.now;
        let ids = |ids: Vec<LeaseId>| ids.iter().map(|id| format!(" {}", id.0)).collect::<String>();
        match words[0] {
            "at" => self.now = seconds(1),
            // From the next restart on.
            "longest-gap" => self.config.longest_gap = seconds(1),
            "revoke-rate" => self.config.revoke_rate = number(1) as usize,
            "grant" => {
                return match lessor.grant(id(1), number(2), now) {
                    Ok(stored) => format!("lease {} granted for {} s", stored.id.0, stored.ttl),
                    Err(error) => format!("error: {error}"),
                };
            }
            "revoke" => {
                return match lessor.revoke(id(1)) {
                    Ok(keys) => {
                        format!("revoked, keys:{}", text(keys.into_sorted().iter().map(AsRef::as_ref)))
                    }
                    Err(error) => format!("error: {error}"),
                };
            }
            "renew" => {
                let primary_term =
                    if words.get(2) == Some(&"as-before") { self.before } else { lessor.primary_term() };
                let renewed = primary_term.map_or(Err(lease::Error::NotPrimary), |primary_term| {
                    lessor.renew(primary_term, id(1), now)
                });
                return match renewed {
                    Ok(Renewal::Renewed(ttl)) => format!("renewed for {ttl} s"),
                    Ok(Renewal::ClearCheckpoint) => "clear the checkpoint first".into(),
                    Err(error) => format!("error: {error}"),
                };
            }
            "ttl" => {
                return match lessor.time_to_live(id(1), now) {
                    Ok(ttl) => format!("{} of {} s left", ttl.remaining, ttl.granted),
                    Err(error) => format!("error: {error}"),
                };
            }
            "put" => {
                let moved = lessor.move_key(words[1].as_bytes(), id(3), id(5));
                return moved.map_or_else(|error| format!("error: {error}"), |()| String::new());
            }
            "keys" => {
                return match lessor.keys(id(1)) {
                    Some(keys) => format!("keys:{}", text(keys.into_iter())),
                    None => "no such lease".into(),
                };
            }
            "expired" => return format!("expired:{}", ids(lessor.expired(now, number(1) as usize))),
            "checkpoints" => {
                let due = lessor.checkpoints_due(now, number(1) as usize);
                let due = due.iter().map(|(id, left)| format!(" {} has {left} s", id.0));
                return format!("due:{}", due.collect::<String>());
            }
            // Transfers the leadership: proposes the last checkpoints and applies them.
            "hand-over" => {
                let last = lessor.last_checkpoints(now);
                for &(id, left) in &last {
                    lessor.checkpoint(id, left);
                }
                lessor.demote();
                let last = last.iter().map(|(id, left)| format!(" {} has {left} s", id.0));
                return format!("last:{}", last.collect::<String>());
            }
            "checkpoint" => {
                lessor.checkpoint(id(1), number(2));
            }
            "promote" => {
                self.before = lessor.primary_term().or(self.before);
                _ = lessor.promote(now);
            }
            "demote" => {
                self.before = lessor.primary_term().or(self.before);
                lessor.demote();
            }
            "page" => {
                let after = words.get(3).map(|key| key.as_bytes());
                let page = lessor.keys_after(id(1), after, number(2) as usize);
                return format!("page:{}", text(page.iter().map(AsRef::as_ref)));
            }
            // Installs the leases of another member's state, with their keys.
            "install" => {
                let mut restored = Lessor::restore(self.config, lessor.stored());
                for lease in lessor.stored() {
                    for key in lessor.keys(lease.id).unwrap() {
                        restored.attach(lease.id, key).unwrap();
                    }
                }
                lessor.replace(restored);
            }
            "restart" => self.lessor = Lessor::restore(self.config, lessor.stored()),
            "list" => {
                let mut all = lessor.page(None, usize::MAX);
                all.sort_unstable();
                return format!("leases:{}", ids(all.into_iter().map(|(_, id)| id).collect()));
            }
            "stored" => {
                let row = |s: &lease::Stored| format!("{}: ttl {} left {}", s.id.0, s.ttl, s.remaining_ttl);
                return lessor.stored().iter().map(row).collect::<Vec<_>>().join("\n");
            }
            other => panic!("no such command: {other}"),
        }
        String::new()
    }
}

fn text<'a>(keys: impl Iterator<Item = &'a [u8]>) -> String {
    keys.map(|key| format!(" {}", String::from_utf8_lossy(key))).collect()
}

#[test]
fn golden_scripts() {
    // Scripts leave out most ticks.
    let config = Config { longest_gap: Duration::MAX, ..Config::default() };
    let start = || Session { config, lessor: Lessor::new(config), before: None, now: Duration::ZERO };
    testkit::golden::commands(start, Session::run);
}
