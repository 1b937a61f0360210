//! The checks of `migrate cluster`: whether a cluster can be moved from etcd to Cairn, or back. Each check
//! prints a line.

use std::collections::{BTreeMap, BTreeSet};

use Finding::{Fail, Note, Pass};
use api::cairnpb::OverviewRequest;
use api::etcdserverpb::{AlarmType, AuthStatusRequest, RangeRequest};
use futures_util::future::join_all;

use super::members::{Kind, Member, Members, support_auth_status};
use super::verification::{self, ComparisonResult};
use crate::base::failure::Failure;
use crate::base::output::line;

/// The result of a check.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    Pass(String),
    /// Information or advice that does not stop the migration.
    Note(String),
    Fail(String),
}

/// Runs all checks. Returns true if the cluster can be moved. `replaced` is `--replace`: it maps the name of
/// each member that is to be replaced to the peer URL of the new member.
///
/// # Errors
/// The member list is not available.
pub(super) async fn all(members: &mut Members, replaced: &BTreeMap<String, String>) -> Result<bool, Failure> {
    let all = members.query_all().await?;
    // The server to which the members are migrated: Cairn, or etcd with `--back`.
    let to = members.to;
    let mut can_migrate = true;
    let mut print = |about: &str, found: Finding| {
        let (mark, message) = match found {
            Pass(message) => ("ok", message),
            Note(message) => ("note", message),
            Fail(message) => {
                can_migrate = false;
                ("STOP", message)
            }
        };
        line(&format!("{mark:<6}{about:<10}{message}"))
    };
    print("members", present(&all))?;
    for finding in &members.topology.findings {
        print("endpoints", Note(finding.to_string()))?;
    }
    print("versions", versions(&all))?;
    print("cluster", cluster_version(members, &all, to).await)?;
    print("health", health(members, &all).await)?;
    // The data can be compared only if all members respond. A member that does not respond was reported
    // above, but it may exist only in one server's wrong member list. So in that case the servers' member
    // lists are compared instead.
    let compared = match all.iter().all(|member| member.info.is_ok()) {
        true => Some(verification::compare(members, &all).await),
        false => {
            members.compare_lists(&all).await.map(|lists| ComparisonResult::Different(lists.to_string()))
        }
    };
    let goes_back_with_difference =
        to == Kind::Etcd && matches!(compared, Some(ComparisonResult::Different(_)));
    print("alarms", alarms(members, goes_back_with_difference).await)?;
    if to == Kind::Etcd && has_tenants_or_history(members, &all).await {
        let advice = "the cluster uses tenants or --keep-history, which etcd does not support: turn them \
                      off first ('Switch it off' in docs/tenants.md)";
        print("tenants", Fail(advice.to_owned()))?;
    }
    if to == Kind::Etcd {
        // This is always a note, because members do not reveal to clients whether they have a cluster secret.
        let advice = "if the members have a cluster secret, remove the secret first: they would refuse etcd \
                      as a peer (docs/migrate-from-etcd.md)";
        print("secret", Note(advice.to_owned()))?;
    }
    if to == Kind::Cairn
        && let Some(finding) = logins(members, &all).await
    {
        print("logins", finding)?;
    }
    print("learners", learners(&all))?;
    for finding in compared.map(|compared| data(compared, &all, to)).unwrap_or_default() {
        print("data", finding)?;
    }
    print("entries", entries(members, &all).await)?;
    print("gates", gates(members, &all).await)?;
    print("disk", disk(&all))?;
    plan(&all, to, replaced).into_iter().try_for_each(|step| print("plan", step))?;
    Ok(can_migrate)
}

fn join_names(names: impl IntoIterator<Item = String>) -> String {
    names.into_iter().collect::<Vec<_>>().join(", ")
}

/// Checks that every member responds, and that one of them leads.
fn present(all: &[Member]) -> Finding {
    let absence =
        |one: &Member| Some(format!("{} does not respond: {}", one.name(), one.info.as_ref().err()?));
    let absences: Vec<String> = all.iter().filter_map(absence).collect();
    if !absences.is_empty() {
        return Fail(absences.join("; "));
    }
    let leader = all.iter().find(|member| member.leads());
    match leader {
        Some(leader) => Pass(format!(
            "{}; {} is the leader",
            join_names(all.iter().map(Member::described)),
            leader.name()
        )),
        None => Fail("the cluster has no leader".to_owned()),
    }
}

/// The members that run etcd, with their versions.
fn etcds(all: &[Member]) -> impl Iterator<Item = ((u32, u32, u32), &Member)> {
    all.iter().filter_map(|member| Some((member.etcd_version()?, member)))
}

/// Checks that Cairn can share a cluster with each member's release of etcd.
fn versions(all: &[Member]) -> Finding {
    let Some((oldest, old)) = etcds(all).min_by_key(|(version, _)| *version) else {
        return Pass("no member runs etcd".to_owned());
    };
    let newest = etcds(all).max_by_key(|(version, _)| *version);
    if oldest < (3, 5, 0) {
        return Fail(format!("{}: upgrade all members to etcd 3.5 or newer first", old.described()));
    }
    if let Some((_, new)) = newest.filter(|(version, _)| *version >= (3, 8, 0)) {
        return Fail(format!("{}: Cairn can share a cluster only with etcd 3.5 to 3.7", new.described()));
    }
    // docs/reference/clusters.md has a table of etcd's fixes that change how requests are applied. These
    // patch releases lack at least one of them.
    let is_old = |(version, _): &(_, &Member)| matches!(version, (3, 5, ..36) | (3, 6, ..14) | (3, 7, ..1));
    let Some((version, old)) = etcds(all).filter(is_old).min_by_key(|(version, _)| *version) else {
        return Pass("etcd 3.5 to 3.7 and Cairn can share a cluster".to_owned());
    };
    let stop = if version < (3, 5, 3) {
        " It can lose a Raft entry if it is killed, so stop it with SIGTERM."
    } else {
        ""
    };
    Note(format!(
        "{} applies some rare requests differently from later releases and Cairn (docs/reference/clusters.md).{stop} If you can, \
         upgrade to the latest patch release first",
        old.described()
    ))
}

/// Reports the cluster version, which decides which etcd releases can join. Fails during a downgrade.
async fn cluster_version(members: &Members, all: &[Member], to: Kind) -> Finding {
    if let Some(version) = all.iter().find_map(Member::downgrade) {
        let message = "wait for it to finish, or run `etcdctl downgrade cancel`";
        return Fail(format!("a downgrade to {version} is in progress: {message}"));
    }
    for member in all {
        let Some(minor) = members.cluster_version(&member.listed).await else { continue };
        return match to {
            Kind::Cairn if minor == "3.7" => Pass(format!("the cluster version is {minor}")),
            Kind::Cairn => {
                Pass(format!("the cluster version stays {minor} until you run `cairn migrate finish`"))
            }
            Kind::Etcd => Note(format!("the cluster version is {minor}: an older etcd cannot join")),
        };
    }
    Note("cannot read the cluster version from /version".to_owned())
}

async fn health(members: &Members, all: &[Member]) -> Finding {
    let queries = all.iter().map(|member| async move {
        let Ok(info) = &member.info else { return Some(format!("{} does not respond", member.name())) };
        // A member whose data differs from the majority's serves no keys, but still votes. That does not stop
        // a migration back to etcd.
        if let Some(reason) = crate::connection::link::divergence(&info.status) {
            return (members.to == Kind::Cairn).then(|| format!("{}: {reason}", member.name()));
        }
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        match members.send_to(&member.listed, request).await {
            // A denied read also shows that the member serves. Learners do not serve linearizable reads, so
            // their errors are ignored.
            Err(error) if !error.is(api::Error::PermissionDenied) && !member.listed.is_learner => {
                Some(format!("{}: {error}", member.name()))
            }
            _ => None,
        }
    });
    let errors: Vec<String> = join_all(queries).await.into_iter().flatten().collect();
    if errors.is_empty() { Pass("every member serves reads".to_owned()) } else { Fail(join_names(errors)) }
}

async fn has_tenants_or_history(members: &Members, all: &[Member]) -> bool {
    let of_cairn = all.iter().filter(|member| member.kind() == Some(Kind::Cairn));
    let overviews =
        join_all(of_cairn.map(|member| members.send_to(&member.listed, OverviewRequest {}))).await;
    // `has_tenancy` is true if tenants or `--keep-history` are in use.
    overviews.iter().flatten().any(|one| one.has_tenancy())
}

/// Fails if an alarm is active. The exception is `CORRUPT` on the way back to etcd with members that are
/// known to differ, because that alarm is only another sign of the difference.
async fn alarms(members: &Members, goes_back_with_difference: bool) -> Finding {
    match members.alarms().await {
        Ok(alarms) if alarms.is_empty() => Pass("none".to_owned()),
        Ok(alarms)
            if goes_back_with_difference
                && alarms.iter().all(|alarm| alarm.alarm() == AlarmType::Corrupt) =>
        {
            Note(
                "CORRUPT: writes are refused until you have fixed the difference between the members and run \
                 `etcdctl alarm disarm`"
                    .to_owned(),
            )
        }
        Ok(alarms) => Fail(join_names(alarms.iter().map(|alarm| {
            let kind = AlarmType::try_from(alarm.alarm).map_or("unknown", |kind| kind.as_str_name());
            format!(
                "alarm {kind} is active for member {:x}: fix its cause and run `etcdctl alarm disarm`",
                alarm.member_id
            )
        }))),
        Err(failure) => Fail(failure.message.unwrap_or_default()),
    }
}

/// Finds a member whose etcd release serves some requests without a login. Only the version is checked. A
/// trial request without a login would prove nothing, because a client certificate would log this command in
/// anyway.
fn lenient_member(all: &[Member]) -> Option<&Member> {
    let is_lenient = |version| matches!(version, (3, 4, ..42) | (3, 5, ..28) | (3, 6, ..9));
    etcds(all).find_map(|(version, member)| is_lenient(version).then_some(member))
}

/// Warns of clients that Cairn will refuse, unless authentication is known to be disabled.
async fn logins(members: &Members, all: &[Member]) -> Option<Finding> {
    let old = lenient_member(all)?;
    // etcd 3.4 panics at an `AuthStatus` request, so the request is sent only if all members are known to be
    // newer.
    if support_auth_status(all)
        && members.send_to(&old.listed, AuthStatusRequest {}).await.is_ok_and(|status| !status.enabled)
    {
        return None;
    }
    Some(Note(format!(
        "with authentication enabled, Cairn refuses some requests that {} serves without a login. The \
         member list, status, alarms and leases need a user. Compaction, changing alarms, moving the leader \
         and downgrades need root. Patroni before 3.3.9, 4.0.8 and 4.1.1 is locked out and can demote its \
         primary: upgrade such clients first (docs/differences.md)",
        old.described()
    )))
}

fn learners(all: &[Member]) -> Finding {
    let learners: Vec<String> =
        all.iter().filter(|member| member.listed.is_learner).map(Member::name).collect();
    match learners.is_empty() {
        true => Pass("none".to_owned()),
        false => Fail(format!("{}: promote or remove each learner first", join_names(learners))),
    }
}

/// Converts the comparison of the members' data into findings. A difference does not stop a migration back to
/// etcd.
fn data(compared: ComparisonResult, all: &[Member], to: Kind) -> Vec<Finding> {
    match compared {
        ComparisonResult::Same(revision, gaps) => {
            let same = Pass(format!("the same on all members at revision {revision}"));
            [same].into_iter().chain(gaps.into_iter().map(Note)).collect()
        }
        ComparisonResult::Different(what) => {
            let message = format!("{what}. {}", verification::next_step(all, to));
            vec![if to == Kind::Etcd { Note(message) } else { Fail(message) }]
        }
        ComparisonResult::Failed(why) => vec![Fail(why)],
    }
}

/// Checks whether each member can apply the Raft entries of all others, and that no member has keys of the v2
/// API.
async fn entries(members: &Members, all: &[Member]) -> Finding {
    let oldest = etcds(all).find(|(version, _)| *version < (3, 6, 0));
    let crashing = etcds(all).find(|(version, _)| ((3, 7, 0)..(3, 7, 4)).contains(version));
    if let (Some((_, old)), Some((_, new))) = (oldest, crashing) {
        let old = old.described();
        let new = new.described();
        return Fail(format!(
            "{new} crashes on Raft entries that {old} writes at startup: upgrade the etcd 3.7 member to 3.7.4"
        ));
    }
    for (_, member) in etcds(all) {
        let page = members.page(&member.listed, "/v2/keys").await.unwrap_or_default();
        if page.contains("\"nodes\"") {
            return Fail(format!(
                "{} has keys of the v2 API, which Cairn does not support: move them to v3 or delete them \
                 first",
                member.name()
            ));
        }
    }
    Pass("every member can apply the Raft entries of all other members".to_owned())
}

/// The feature gates that are on, from the metrics.
fn enabled_gates(page: &str) -> BTreeSet<&str> {
    let gates = page.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("etcd_server_feature_enabled{name=\"")?.split_once('"')?;
        rest.ends_with(" 1").then_some(name)
    });
    gates.collect()
}

/// Reports the feature gates that are enabled on any member.
async fn gates(members: &Members, all: &[Member]) -> Finding {
    let pages = join_all(all.iter().map(|member| members.page(&member.listed, "/metrics"))).await;
    if pages.iter().any(Option::is_none) {
        return Note(
            "cannot read /metrics to check the feature gates; start each migrated member with the feature \
             gates that it has now"
                .to_owned(),
        );
    }
    let on: BTreeSet<&str> = pages.iter().flatten().flat_map(|page| enabled_gates(page)).collect();
    match on.is_empty() {
        true => Pass("no feature gate is enabled".to_owned()),
        false => Pass(format!("{}: all known to Cairn", join_names(on.into_iter().map(str::to_owned)))),
    }
}

/// Reports the disk space that a conversion needs: twice the largest database.
fn disk(all: &[Member]) -> Finding {
    let sizes = all.iter().filter_map(|member| Some(member.info.as_ref().ok()?.status.db_size));
    let mebibytes = sizes.max().unwrap_or(0) / (1 << 20) + 1;
    Note(format!(
        "each machine needs {} MiB of free disk space; this command cannot check that, so run `df` on each \
         machine",
        2 * mebibytes
    ))
}

/// Lists what will happen to each member, in the order of the migration. An unknown name in `--replace`
/// fails, because the member that was meant would be converted in place.
fn plan(all: &[Member], to: Kind, replaced: &BTreeMap<String, String>) -> Vec<Finding> {
    let mut moving: Vec<&Member> = all.iter().filter(|member| member.is_to_move(to)).collect();
    moving.sort_by_key(|member| member.leads());
    let steps = moving.iter().map(|member| match replaced.get(&member.listed.name) {
        Some(url) => {
            Note(format!("{} will be removed, once a new member at {url} has all data", member.name()))
        }
        None => Note(format!("{} will be converted in place, and its old files are kept", member.name())),
    });
    // A name that no member has is still accepted if the new member's URL is in the cluster, because an
    // earlier run may have replaced the old member.
    let unknown = replaced.iter().filter(|(name, url)| {
        !all.iter().any(|member| member.listed.name == **name || member.listed.peer_ur_ls.contains(url))
    });
    steps.chain(unknown.map(|(name, _)| Fail(format!("--replace: there is no member {name}")))).collect()
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{Member as Listed, StatusResponse};

    use super::super::members::ServerInfo;
    use super::*;

    fn members(versions: &[&str]) -> Vec<Member> {
        let member = |(id, version): (u64, &&str)| {
            let status =
                StatusResponse { version: (*version).to_owned(), leader: 1, ..StatusResponse::default() };
            let listed = Listed { id, name: format!("m{id}"), ..Listed::default() };
            Member { listed, info: Ok(ServerInfo { kind: Kind::Etcd, status }) }
        };
        (1..).zip(versions).map(member).collect()
    }

    #[test]
    fn only_compatible_versions_are_accepted() {
        let found = |all: &[&str]| match versions(&members(all)) {
            Pass(_) => "ok",
            Note(_) => "note",
            Fail(_) => "against",
        };
        assert_eq!(found(&["3.5.36", "3.7.1", "3.6.14"]), "ok");
        for old in ["3.5.35", "3.6.13", "3.7.0"] {
            assert_eq!(found(&["3.5.36", old]), "note", "{old}");
        }
        assert_eq!(found(&["3.5.1", "3.7.4"]), "note");
        assert_eq!(found(&["3.5.16"]), "note");
        assert_eq!(found(&["3.5.29", "3.4.30"]), "against");
        assert_eq!(found(&["3.7.4", "3.8.0-alpha.0"]), "against");
    }

    #[test]
    fn only_older_patch_releases_serve_calls_without_a_login() {
        let found = |all: &[&str]| lenient_member(&members(all)).map(|member| member.listed.id);
        assert_eq!(found(&["3.4.42", "3.5.28", "3.6.9", "3.7.0"]), None);
        for old in ["3.4.41", "3.5.0", "3.5.27", "3.6.8"] {
            assert_eq!(found(&["3.5.28", old]), Some(2), "{old}");
        }
    }

    #[test]
    fn an_unresponsive_member_prevents_a_migration() {
        let mut all = members(&["3.5.29", "3.5.29"]);
        assert_eq!(present(&all), Pass("m1 (etcd 3.5.29), m2 (etcd 3.5.29); m1 is the leader".to_owned()));
        all[1].info = Err("connection refused".to_owned());
        assert_eq!(present(&all), Fail("m2 does not respond: connection refused".to_owned()));
    }

    #[test]
    fn the_plan_names_every_removal_and_refuses_an_unknown_member() {
        let mut all = members(&["3.5.29", "3.5.29"]);
        let plan = |all: &[Member], name: &str| {
            plan(all, Kind::Cairn, &BTreeMap::from([(name.to_owned(), "http://new:2380".to_owned())]))
        };
        let in_place = |name| Note(format!("{name} will be converted in place, and its old files are kept"));
        let removal =
            Note("m1 will be removed, once a new member at http://new:2380 has all data".to_owned());
        assert_eq!(plan(&all, "m1"), [in_place("m2"), removal]);
        assert_eq!(plan(&all, "m3").pop(), Some(Fail("--replace: there is no member m3".to_owned())));
        // The same command, after it has replaced m3.
        all[1].listed.peer_ur_ls = vec!["http://new:2380".to_owned()];
        all[1].info.iter_mut().for_each(|info| info.kind = Kind::Cairn);
        assert_eq!(plan(&all, "m3"), [in_place("m1")]);
    }

    #[test]
    fn feature_gates_are_read_from_the_metrics() {
        let page = "# TYPE etcd_server_feature_enabled gauge\n\
                    etcd_server_feature_enabled{name=\"AllAlpha\",stage=\"ALPHA\"} 0\n\
                    etcd_server_feature_enabled{name=\"CompactHashCheck\",stage=\"ALPHA\"} 1\n";
        assert_eq!(enabled_gates(page).into_iter().collect::<Vec<_>>(), ["CompactHashCheck"]);
    }
}
