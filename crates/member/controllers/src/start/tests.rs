//! Each row, and what holds for every combination of directory, flags and step result.

use super::*;

const ROLES: [Role; 6] =
    [Role::Member, Role::Fetched, Role::Following, Role::Diverged, Role::Promoting, Role::Promoted];
const DATA: [Data; 7] =
    [Data::None, Data::Unused, Data::OnlyWal, Data::Complete, Data::LostWal, Data::LostDatabase, Data::Etcd];
const OPTIONS: [&str; 16] = [
    "removed",
    "restoring",
    "was-forced",
    "existing",
    "was-member",
    "handed-over",
    "repairing",
    "former-source",
    "replica-of",
    "join",
    "force",
    "no-takeover",
    "restore",
    "after-first",
    "backups",
    "allow-empty",
];

/// All steps of a start with some of the [`OPTIONS`], if every question gets `reply`.
fn steps(role: Role, data: Data, options: &[&str], reply: &StepResult) -> Vec<Step> {
    let has = |option| options.contains(&option);
    let source = |option| Vec::from_iter(has(option).then(|| "source".to_owned()));
    let flags = Flags {
        replica_of: &source("replica-of"),
        has_join: has("join"),
        force_new_cluster: has("force"),
        is_existing: has("existing"),
        no_takeover: has("no-takeover"),
        restore_if_empty: has("restore"),
        has_backup_url: has("backups") || has("url"),
        allow_empty_start: has("allow-empty"),
        is_after_first: has("after-first"),
    };
    let mut directory = Directory {
        data,
        role,
        was_member: has("was-member"),
        has_handed_over: has("handed-over"),
        was_forced: has("was-forced"),
        must_raise: has("raise"),
        folders: match (has("emptied"), has("replaced")) {
            (true, _) => EtcdFolders::Emptied,
            (_, true) => EtcdFolders::Replaced,
            _ => EtcdFolders::Unchanged,
        },
        predecessor: has("removed").then_some(7),
        is_repairing: has("repairing"),
        is_restoring: has("restoring"),
        former_sources: source("former-source"),
    };
    let own_backups = StepResult::OwnBackups(String::new());
    let unreadable = StepResult::UnreadableBackups(String::new());
    let mut result = None;
    let mut taken = Vec::new();
    loop {
        let step = next_step(&directory, flags, result);
        assert!(!taken.contains(&step), "{role:?}, {data:?}, {options:?}: {taken:?}, and again {step:?}");
        taken.push(step);
        let with_data = |role| Directory { role, data: Data::Complete, ..Directory::default() };
        let member = |role| Directory { former_sources: flags.replica_of.to_vec(), ..with_data(role) };
        let was_member =
            directory.was_member || step == Step::Retire || matches!(result, Some(StepResult::Moved(_)));
        match step {
            Step::Repair if *reply == StepResult::Admitted => {
                directory = Directory { data: Data::None, ..member(Role::Member) };
                result = Some(reply);
            }
            Step::Repair => result = Some(&StepResult::RepairBlocked),
            Step::Search | Step::SearchWithData | Step::SearchAsSuccessor | Step::CheckForceFlag => {
                result = Some(reply)
            }
            Step::Force => result = Some(&StepResult::Forced),
            Step::AdoptCopy => directory = with_data(directory.role),
            Step::Empty => directory = Directory { data: Data::Unused, ..Directory::default() },
            Step::SetAside => directory = Directory { data: Data::None, ..member(Role::Member) },
            Step::Restore if has("backups") => (directory, result) = (member(Role::Member), None),
            Step::Restore => result = Some(&StepResult::NoBackups),
            Step::ReadBackups if has("unreadable") => result = Some(&unreadable),
            Step::ReadBackups if has("backups") => result = Some(&own_backups),
            Step::ReadBackups => result = Some(&StepResult::NoBackups),
            Step::Convert => directory.data = Data::Complete,
            Step::Fetch | Step::Retire => directory = Directory { was_member, ..with_data(Role::Fetched) },
            Step::BeginLog => directory = Directory { was_member, ..with_data(Role::Following) },
            Step::Promote => directory = member(Role::Promoted),
            Step::JoinWithData => directory = member(Role::Member),
            Step::AwaitCluster
            | Step::AwaitRestore
            | Step::AwaitBackups
            | Step::Bootstrap
            | Step::Join
            | Step::Resume
            | Step::Follow
            | Step::Refuse(_) => {
                return taken;
            }
        }
    }
}

#[test]
fn each_kind_of_start_has_its_steps() {
    use Data::{Complete, Etcd};
    use Role::{Diverged, Following, Member, Promoted, Promoting};
    use StepResult::{Admitted, Moved, NoCluster};
    for (role, data, options, reply, expected) in [
        (Member, Data::None, "", NoCluster, "[Search, Bootstrap]"),
        (Member, Data::None, "url", NoCluster, "[Search, ReadBackups, Bootstrap]"),
        (Member, Data::None, "backups", NoCluster, "[Search, ReadBackups, AwaitRestore]"),
        (Member, Data::None, "url unreadable", NoCluster, "[Search, ReadBackups, AwaitBackups]"),
        (Member, Data::None, "url unreadable allow-empty", NoCluster, "[Search, Bootstrap]"),
        (Member, Data::None, "join url unreadable", Admitted, "[Search, Join]"),
        (Member, Complete, "url unreadable", NoCluster, "[Resume]"),
        (Member, Data::None, "backups allow-empty", NoCluster, "[Search, Bootstrap]"),
        (Member, Data::None, "join backups", Admitted, "[Search, Join]"),
        (Member, Data::None, "restore", NoCluster, "[Search, Restore, Bootstrap]"),
        (Member, Data::None, "restore backups", NoCluster, "[Search, Restore, Resume]"),
        (Member, Data::None, "join restore backups", Admitted, "[Search, Join]"),
        (Member, Data::None, "join restore url after-first", NoCluster, "[Search, ReadBackups, Bootstrap]"),
        (Member, Data::None, "join existing", NoCluster, "[Search, AwaitCluster]"),
        (Member, Data::None, "join existing", Admitted, "[Search, Join]"),
        (Member, Data::None, "join existing restore", NoCluster, "[Search, Restore, AwaitCluster]"),
        (Member, Data::None, "join existing restore backups", NoCluster, "[Search, Restore, Resume]"),
        (Member, Data::None, "restoring", NoCluster, "[Refuse(UnfinishedRestore)]"),
        (Member, Data::None, "restoring restore", NoCluster, "[Search, Restore, Refuse(UnfinishedRestore)]"),
        (Member, Data::None, "restoring restore backups", NoCluster, "[Search, Restore, Resume]"),
        (Member, Complete, "restoring", NoCluster, "[Resume]"),
        (Member, Data::Unused, "join", Admitted, "[Search, Join]"),
        (Member, Data::None, "join", Moved(Vec::new()), "[Search, Fetch, BeginLog, Follow]"),
        (Member, Data::None, "join replica-of", NoCluster, "[Fetch, BeginLog, Follow]"),
        (Member, Complete, "force", Admitted, "[Force, Resume]"),
        (Member, Complete, "raise", Admitted, "[Force, Resume]"),
        (Member, Data::LostWal, "emptied", Admitted, "[Empty, Search, Join]"),
        (Member, Data::LostDatabase, "replaced force", Admitted, "[AdoptCopy, Force, Resume]"),
        (Member, Complete, "was-forced", Admitted, "[Resume]"),
        (Member, Complete, "force was-forced", Admitted, "[CheckForceFlag, Force, Resume]"),
        (Member, Complete, "join", NoCluster, "[Resume]"),
        (Member, Complete, "repairing", Admitted, "[Repair, Join]"),
        (Member, Complete, "repairing", NoCluster, "[Repair, Resume]"),
        (Member, Complete, "join removed", Admitted, "[SearchAsSuccessor, SetAside, Join]"),
        (Member, Complete, "join removed restore backups", NoCluster, "[SearchAsSuccessor, Resume]"),
        (Member, Complete, "join removed force", Admitted, "[Force, Resume]"),
        (Member, Complete, "removed", Admitted, "[Resume]"),
        (Member, Etcd, "join", NoCluster, "[Convert, Resume]"),
        (Member, Etcd, "no-takeover", NoCluster, "[Refuse(EtcdsDirectory)]"),
        (Member, Data::LostWal, "join", Admitted, "[Refuse(LostWal)]"),
        (Member, Data::LostDatabase, "", NoCluster, "[Refuse(LostDatabase)]"),
        (Member, Complete, "replica-of join", NoCluster, "[Refuse(MembersDirectory)]"),
        (Member, Complete, "replica-of former-source", NoCluster, "[Resume]"),
        (Member, Complete, "replica-of handed-over", NoCluster, "[Retire, BeginLog, Follow]"),
        (Following, Complete, "", NoCluster, "[Refuse(ReplicasDirectory)]"),
        (Following, Complete, "replica-of force", NoCluster, "[Refuse(ReplicasDirectory)]"),
        (Following, Complete, "replica-of join", Admitted, "[Follow]"),
        (Following, Complete, "was-member join", Admitted, "[Follow]"),
        (Following, Complete, "join", Admitted, "[SearchWithData, JoinWithData, Resume]"),
        (Following, Complete, "join", NoCluster, "[SearchWithData, Refuse(ReplicasDirectory)]"),
        (
            Following,
            Complete,
            "join replica-of former-source",
            Admitted,
            "[SearchWithData, JoinWithData, Resume]",
        ),
        (Diverged, Complete, "replica-of", NoCluster, "[Fetch, BeginLog, Follow]"),
        (Promoting, Complete, "replica-of", NoCluster, "[Promote, Resume]"),
        (Promoted, Complete, "replica-of", NoCluster, "[Refuse(MembersDirectory)]"),
        (Promoted, Complete, "replica-of former-source repairing", Admitted, "[Repair, Join]"),
    ] {
        let taken = steps(role, data, &options.split(' ').collect::<Vec<_>>(), &reply);
        assert_eq!(format!("{taken:?}"), expected, "{role:?}, {data:?}, {options}");
    }
}

#[test]
fn every_start_ends_and_none_replaces_the_data_of_a_member() {
    let directories = ROLES.into_iter().flat_map(|role| DATA.map(|data| (role, data)));
    for (role, data) in directories {
        for bits in 0..1 << OPTIONS.len() {
            let chosen = OPTIONS.into_iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
            let options: Vec<&str> = chosen.map(|(_, option)| option).collect();
            for reply in [StepResult::NoCluster, StepResult::Admitted, StepResult::Moved(Vec::new())] {
                let taken = steps(role, data, &options, &reply);
                let is_new = role == Role::Member && matches!(data, Data::None | Data::Unused);
                let is_allowed = |step: &Step| match step {
                    Step::Bootstrap if options.contains(&"existing") => false,
                    Step::Bootstrap if options.contains(&"backups") && !options.contains(&"allow-empty") => {
                        false
                    }
                    // Only the first initial member restores.
                    Step::Bootstrap
                        if options.contains(&"restoring") && !options.contains(&"after-first") =>
                    {
                        false
                    }
                    Step::Bootstrap | Step::Restore => is_new && reply == StepResult::NoCluster,
                    Step::Join => {
                        (is_new || options.contains(&"repairing") || taken.contains(&Step::SetAside))
                            && reply == StepResult::Admitted
                    }
                    Step::SetAside => options.contains(&"removed") && reply == StepResult::Admitted,
                    Step::Fetch => is_new || role == Role::Diverged,
                    Step::Retire => options.contains(&"handed-over"),
                    Step::Convert => !options.contains(&"no-takeover"),
                    _ => true,
                };
                assert!(
                    taken.iter().all(is_allowed),
                    "{role:?}, {data:?}, {options:?}, {reply:?}: {taken:?}"
                );
            }
        }
    }
}
