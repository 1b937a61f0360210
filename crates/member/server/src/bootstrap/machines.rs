//! Keeps the machines of a cluster from running as several clusters after a restore.
//!
//! A restore without member flags creates a cluster of one, which has no peer that could refuse it. So members ask at the
//! addresses of their flags, and [`duties::identity`] judges the responses.

use duties::identity::{Evidence, Probed, Verdict};
use futures_util::future::join_all;

use super::first_state::{IDLE, Response, TIMEOUT, ask, origin};
use crate::member::Member;
use crate::membership::{identity, outdated};

/// The addresses of `--join`. Without that flag, those of `--initial-cluster` if the member was restored without the others.
pub(super) fn addresses(member: &Member) -> Vec<String> {
    let config = member.config();
    match config.join.is_empty() && config.initial_cluster.len() > 1 && is_restored_alone(member) {
        true => config.initial_cluster.values().flatten().cloned().collect(),
        false => config.join.clone(),
    }
}

/// True if the process at `url`, which has the addresses `theirs`, was started for the same machines. Lists change when a
/// cluster grows or shrinks.
fn shares_machines(ours: &[String], url: &str, theirs: &[String]) -> bool {
    ours == theirs || theirs.iter().any(|address| address != url && ours.contains(address))
}

/// True if one of the two clusters has a member on a machine of the other. Flags go on naming machines that were removed, or
/// that a promoted standby has left.
fn shares_a_member(member: &Member, url: &str, theirs: &Response) -> bool {
    let cluster = member.cluster();
    let is_theirs =
        |ours: &String| ours == url || theirs.known.members.iter().any(|one| one.peer_urls.contains(ours));
    cluster.members.values().flat_map(|one| &one.peer_urls).chain(&member.config().peer_urls).any(is_theirs)
}

fn is_restored_alone(member: &Member) -> bool {
    origin(member).state.is_some() && member.cluster().members.len() == 1
}

fn is_newly_restored(member: &Member) -> bool {
    identity::with(member, |own, view| own.is_newly_restored(view))
}

/// Asks the other machines once. Call it before the member serves: both sides respond before they ask, so one sees the other.
///
/// # Errors
/// This member must stop, for this reason.
pub(crate) async fn check(member: &Member, is_starting: bool) -> Result<(), String> {
    if is_newly_restored(member) {
        // After a kill, only the log may show that it has served.
        duties::wait_until_current(member).await;
    }
    let (config, addresses, is_new) = (member.config(), addresses(member), is_newly_restored(member));
    // A machine that is switched off delays each start by this.
    let limit = if is_new { 5 * TIMEOUT } else { TIMEOUT };
    let responses = join_all(addresses.iter().map(|url| ask(&config.peer_tls, url, limit))).await;
    let own = duties::calls::hex(member.peers().process());
    let is_named = addresses.iter().any(|url| config.peer_urls.contains(url))
        || responses.iter().flatten().any(|response| response.process.as_ref() == Some(&own));
    // The other machines of a member that was restored alone are no members yet.
    let awaits_the_others = is_named && is_restored_alone(member);
    // Several addresses may lead to one process.
    let mut processes = vec![own];
    let mut others = Vec::new();
    for (url, response) in addresses.iter().zip(responses) {
        let Some(response) = response else { continue };
        if response.process.as_ref().is_none_or(|process| !processes.contains(process)) {
            processes.extend(response.process.clone());
            others.push((url, response));
        }
    }
    let responding: &[Probed<'_>] = &others.iter().map(|(_, other)| other.probed()).collect::<Vec<_>>();
    for (url, response) in &others {
        let is_related = match &response.machines {
            Some(theirs) => {
                shares_machines(&addresses, url, theirs)
                    && (awaits_the_others || shares_a_member(member, url, response))
            }
            None => is_new && !config.join.is_empty(),
        };
        let evidence = Evidence::Machine { theirs: response.probed(), responding, is_related, is_starting };
        if identity::judge(member, evidence) != Verdict::Admit {
            return Err(give_way(member, is_new, url, response));
        }
    }
    Ok(())
}

/// Repeats the check while there is no leader: the other cluster may have started later. Ends with the reason to stop.
pub(crate) async fn monitor(member: &Member) -> String {
    if member.config().join.is_empty() {
        return std::future::pending().await;
    }
    loop {
        duties::sleep_until_aligned_tick(member, IDLE).await;
        // A restore is judged once, at its start.
        if member.raft().leader() == 0
            && !is_newly_restored(member)
            && let Err(reason) = check(member, false).await
        {
            return reason;
        }
    }
}

/// Returns what the operator has to do. If the other cluster is the restored one, this lasts: a supervisor would otherwise start
/// this member as soon as that cluster restarts.
fn give_way(member: &Member, is_new: bool, url: &str, theirs: &Response) -> String {
    let config = member.config();
    let reason = match &theirs.origin.state {
        _ if config.join.is_empty() => format!(
            "this member was restored as a cluster of one, and so was {url}. Stop all members, move their data directories away, \
             and restore each with its --name, --initial-cluster and --initial-advertise-peer-urls"
        ),
        state if *state == origin(member).state => format!(
            "this member was restored, and so was {url}. With --join, only one machine is restored: keep the data \
             directory of one, move those of the others away, and start all machines. The others then join that one"
        ),
        Some(_) if !is_new => format!(
            "{url} runs a cluster that was restored from a backup, and this machine has its data from before. Move {} away, \
             and it joins the restored cluster",
            config.data_dir.display()
        ),
        _ => {
            return format!(
                "this member was restored, but {url} still runs cluster {:x}. To use the restored data, stop all other machines of \
                 --join and move their data directories away. To keep that cluster, move this machine's data directory away",
                theirs.known.cluster_id
            );
        }
    };
    if theirs.known.has_served() { outdated::refuse_starts(config, &reason) } else { reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_related_if_it_names_more_of_the_machines_than_its_own() {
        let list = |letters: &str| letters.chars().map(String::from).collect::<Vec<_>>();
        for (ours, theirs, expected) in [
            ("abc", "abc", true),
            ("c", "c", true),
            ("abc", "acde", true),
            ("abc", "", false),
            ("abc", "cxy", false),
        ] {
            assert_eq!(shares_machines(&list(ours), "c", &list(theirs)), expected, "{ours} and {theirs}");
        }
    }
}
