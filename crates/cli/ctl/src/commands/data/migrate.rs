//! `cairn migrate cluster`: moves a running cluster from etcd to Cairn or back, one member at a time.
//!
//! **Problem.** The operator must *switch* each member: replace its server program on its machine, where this
//! command cannot act. The rest of the work can be done remotely, and is error-prone by hand: transferring
//! leadership, waiting for followers, comparing data.
//!
//! **Idea.** The command keeps no state. Each step begins by querying the cluster, so the command can be
//! stopped at any time and started again.
//!
//! | module | what it does |
//! |---|---|
//! | `members` | sends requests to the members that a scan finds |
//! | `verification` | compares the members with each other |
//! | `checks` | checks whether the cluster can be moved |
//! | `steps` | moves the members |
//! | `finish` | `cairn migrate finish`: raises the cluster version |

mod checks;
mod finish;
mod members;
mod steps;
mod verification;

use std::collections::BTreeMap;

use go_compat::flags::Kind as FlagKind;

use crate::base::command::{Call, Command, Run};
use crate::base::failure::{BAD_FEATURE, ERROR, Failure};
use crate::base::flags::{flag, switch};
use crate::base::output::{Format, line};
use members::{Kind, Members};
use steps::Steps;

pub use finish::MIGRATE_FINISH;

/// `cairn migrate cluster`.
pub const MIGRATE_CLUSTER: Command = Command {
    usage: "cluster",
    short: "Migrates a running cluster from etcd to Cairn or back, one member at a time",
    long: LONG,
    example: EXAMPLE,
    flags: &[
        flag("dry-run", FlagKind::Bool, "true", "only check whether the cluster can be migrated"),
        switch("back", "migrate from Cairn to etcd"),
        flag(
            "replace",
            FlagKind::Words,
            "",
            "NAME=PEER_URL: replace this member with a new one at this peer URL, instead of converting it in place",
        ),
        flag("wait", FlagKind::Duration, "1h", "time to wait for each member to be switched and to catch up"),
    ],
    run: Some(Run::Client(|call| Box::pin(cluster(call)))),
    ..Command::NONE
};

const LONG: &str = r#"Migrates a running cluster from etcd to Cairn or back, one member at a time.

By default this is a dry run: it checks the cluster, prints one line per check and what would happen to each member, and
exits with 0 if the migration can proceed. It also compares the members with each other: member lists, auth revision,
roles, leases, alarms and keys. If you switch the members by hand, run it before the first switch and after each.

With --dry-run=false it runs the checks and then handles each member, the leader last. It moves leadership away from
the member, prints what to do on its machine, waits until the member is back and has caught up, and compares all
members again. It stops if any check fails; run it again to resume. A difference between members does not stop --back.
While a member is being switched, it counts as a failed member.

Clients need no changes unless --replace gives a member a new address, or the check "logins" names requests that they
make without a login. If authentication is enabled, --user must have the root role."#;

const EXAMPLE: &str = r#"  # Check whether the cluster can be migrated
  cairn migrate cluster --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=me.crt --key=me.key --user=root

  # Migrate it to Cairn, and later back to etcd
  cairn migrate cluster --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 --dry-run=false
  cairn migrate cluster --endpoints=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 --dry-run=false --back"#;

async fn cluster(mut call: Call) -> Result<(), Failure> {
    if let Some(word) = call.args.first() {
        return Err(Failure::args(format!("migrate cluster accepts only flags, not {word:?}")));
    }
    let (settings, output) = call.settings().await?;
    if output.format != Format::Simple {
        return Err(Failure::new(
            BAD_FEATURE,
            "migrate cluster supports only the simple output format; use its exit code in scripts",
        ));
    }
    let to = if call.flags.is_set("back") { Kind::Etcd } else { Kind::Cairn };
    let replaced = replaced(&call.flags.words("replace"))?;
    let members = Members::of(&call, settings, to).await?;
    let is_dry = call.flags.is_set("dry-run");
    let mut steps = Steps { members, replaced, wait: call.flags.duration("wait") };
    if !is_dry {
        // An interrupted run may have left a member down, or a new member as a learner. The checks would
        // refuse such a cluster, so that run's last step is completed first.
        steps.finish_last().await?;
    }
    if !checks::all(&mut steps.members, &steps.replaced).await? {
        return Err(Failure::new(
            ERROR,
            "the cluster cannot be migrated, see the STOP lines above; nothing was changed",
        ));
    }
    if is_dry && steps.is_done().await? {
        return line(&format!("\nAll members already run {to}: there is nothing to migrate."));
    }
    if is_dry {
        return line("\nThe cluster can be migrated. To start, run the same command with --dry-run=false.");
    }
    steps.run().await
}

/// `--replace`: the peer URLs of new members, by the names of the members that they replace.
fn replaced(words: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let pairs = words.iter().map(|word| match word.split_once('=') {
        Some((name, url)) if !name.is_empty() && url.contains("://") => Ok((name.to_owned(), url.to_owned())),
        _ => Err(Failure::args(format!(
            "--replace requires NAME=PEER_URL, such as m1=http://10.0.0.4:2380, not {word:?}"
        ))),
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_replacement_needs_a_name_and_a_url() {
        let replaced =
            |word: &str| replaced(&[word.to_owned()]).map(|pairs| pairs.into_iter().next().unwrap());
        let pair = ("m1".to_owned(), "http://10.0.0.4:2380".to_owned());
        assert_eq!(replaced("m1=http://10.0.0.4:2380"), Ok(pair));
        for word in ["m1", "=http://10.0.0.4:2380", "m1=10.0.0.4:2380"] {
            assert!(replaced(word).is_err(), "{word}");
        }
    }
}
