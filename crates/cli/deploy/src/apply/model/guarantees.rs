//! Tests the guarantees of `apply` for machines that are unfit, have a full disk or are removed, and after an
//! unfinished creation. A machine is *unfit* if a server could not work on it.
//!
//! A `Model` simulates the machines `m0`, `m1` and so on, and its `operator` edits the folder. An *event* is
//! a request of `apply` to the model, before which a fault can be injected.

use super::*;
use crate::apply::facts::Share;
use crate::apply::run::UNFINISHED;

fn running(members: usize, standbys: usize) -> Model {
    let mut model = Model::new(members, standbys);
    model.apply().unwrap();
    model
}

impl Model {
    /// Keeps an empty machine from working, in one of four ways. Returns a part of the expected error
    /// message.
    fn spoil(&mut self, host: &str, way: usize) -> &'static str {
        let node = self.node(host);
        node.is_unfit = true;
        let machine = &mut node.machine;
        match way {
            0 => machine.preflight.listeners.push("[::]:2379".parse().unwrap()),
            1 => machine.preflight.unresolved.extend([host.to_owned()]),
            2 => machine.preflight.unusable_dirs.extend([("/home".to_owned(), String::new())]),
            _ => machine.share = Share::Unmounted,
        }
        ["has another program", "cannot resolve", "cannot keep its data", "has no working mount"][way]
    }

    /// Whether the clients' revocation list on `host` has exactly the revoked certificates of users, which
    /// are `operator.users`.
    fn rejects_users(&self, host: &str) -> bool {
        self.nodes[host].machine.config.tls[0].revoked.as_ref() == Some(&self.operator.users)
    }
}

#[test]
fn unfit_machines_are_all_refused_before_the_first_change() {
    for (way, mut model) in (0..4).flat_map(|way| [(way, Model::new(3, 1)), (way, running(3, 1))]) {
        (0..3).for_each(|_| model.add(false));
        let reasons = [model.spoil("m4", way), model.spoil("m6", (way + 1) % 4)];
        let why = model.apply().unwrap_err();
        assert!(
            why.starts_with(&format!("m4 {}", reasons[0])) && why.contains(&format!("\nm6 {}", reasons[1])),
            "{why}"
        );
        assert!(model.performed.is_empty() && !model.operator.goal.history.is_creating);
    }
}

#[test]
fn an_unfit_machine_blocks_no_revocation_renewal_removal_or_start() {
    for (way, job) in (0..4).flat_map(|way| (0..4).map(move |job| (way, job))) {
        let mut model = running(3, 1);
        model.add(false);
        let reason = model.spoil("m4", way);
        let (action, host) = [
            (Action::Lists, "m2"),
            (Action::Certificates, "m2"),
            (Action::Disable, "m3"),
            (Action::Start, "m3"),
        ][job];
        match action {
            Action::Lists => _ = model.operator.users.insert("shop".to_owned()),
            Action::Certificates => model.operator.renew(1),
            Action::Disable => model.operator.remove(host),
            _ => model.suffer(Fault::Crash, host),
        }
        assert!(model.apply().unwrap_err().contains(reason));
        assert!(model.performed.contains(&(action, host.to_owned())), "{action:?}");
    }
}

#[test]
fn a_lost_machine_is_replaced_without_the_share() {
    for members in [3, 5] {
        let mut model = running(members, 0);
        model.suffer(Fault::PowerCut, "m1");
        model.operator.remove("m1");
        model.add(false);
        model.node(&format!("m{members}")).machine.share = Share::Unmounted;
        model.apply().unwrap();
    }
}

#[test]
fn an_unfinished_creation_fails_until_create_finishes_it() {
    let mut faultless = Model::new(3, 0);
    let mut unfinished = 0;
    faultless.apply().unwrap();
    for event in 1..=faultless.events {
        for fault in [Fault::LostLock, Fault::EarlyFailure, Fault::LateFailure] {
            let mut model = Model::new(3, 0);
            model.fault = Some((event, fault, "m1".to_owned()));
            let _ = model.apply();
            (model.fault, model.operator.goal.creates) = (None, false);
            (0..3).for_each(|_| model.pause());
            // This run has no `--create`. It may also succeed, and `Model::apply` then asserts that
            // authentication is on.
            unfinished += u32::from(model.apply().is_err_and(|why| why.contains(UNFINISHED)));
            model.operator.goal.creates = true;
            model.apply().unwrap();
        }
    }
    assert!(unfinished > 5, "{unfinished}");
}

#[test]
fn a_user_is_revoked_at_all_machines_that_do_not_fail() {
    let healthy = running(3, 1);
    // `failing` has one bit for each of the four machines, set if its disk is full. `job` selects a further
    // change in the same run.
    for (failing, job) in (1..15).flat_map(|failing| (0..4).map(move |job| (failing, job))) {
        let mut model = healthy.clone();
        let hosts = Vec::from_iter(healthy.nodes.keys());
        let is_full = |host: &&String| {
            hosts.iter().position(|one| one == host).is_some_and(|at| failing >> at & 1 == 1)
        };
        let (full, others): (Vec<&String>, Vec<_>) = hosts.iter().copied().partition(is_full);
        full.iter().for_each(|host| model.suffer(Fault::FullDisk, host));
        model.operator.users.insert("shop".to_owned());
        model.operator.set("ETCD_LOG_LEVEL", "debug");
        match job {
            1 => model.operator.renew(1),
            2 => {
                model.operator.revoke("m0");
                model.operator.issue("m0", 1);
            }
            3 => model.operator.goal.packages[0].binary = "new".to_owned(),
            _ => {}
        }
        let why = model.apply().unwrap_err();
        assert!(others.iter().all(|host| model.rejects_users(host)), "{why}");
        assert!(
            why.contains(&format!("of users are still accepted by {}.", crate::apply::facts::listed(&full))),
            "{why}"
        );
        assert!(model.performed.iter().all(|(action, _)| action.is_reloaded()));
        hosts.iter().for_each(|host| model.node(host).is_full = false);
        model.apply().unwrap();
    }
}

#[test]
fn a_user_is_revoked_although_ssh_reaches_no_majority() {
    let mut model = running(3, 0);
    ["m0", "m1"].iter().for_each(|host| model.suffer(Fault::NoSsh, host));
    model.operator.users.insert("shop".to_owned());
    let why = model.apply().unwrap_err();
    assert!(why.contains("no majority") && why.contains("may still be accepted by m0, m1."), "{why}");
    assert!(model.rejects_users("m2"));
}

#[test]
fn a_removed_machine_is_revoked_despite_any_interruption() {
    for host in ["m1", "m4"] {
        let mut removed = running(4, 1);
        removed.operator.remove(host);
        let is_rejected = |model: &Model| {
            let lists =
                model.operator.goal.configs.keys().map(|other| &model.nodes[other].machine.config.tls[1]);
            Vec::from_iter(lists.map(|tls| tls.revoked.as_ref().unwrap().contains(&format!("{host}-0"))))
        };
        let mut uninterrupted = removed.clone();
        uninterrupted.apply().unwrap();
        for event in 1..=uninterrupted.events {
            let mut model = removed.clone();
            model.fault = Some((event, Fault::Interruption, host.to_owned()));
            model.apply().unwrap_err();
            model.fault = None;
            model.apply().unwrap();
            assert_eq!(is_rejected(&model), [true; 4], "{host} at {event}");
        }
        removed.suffer(Fault::PowerCut, host);
        removed.apply().unwrap();
        assert_eq!(is_rejected(&removed), [false; 4]);
        assert!(removed.dry_run().unwrap().notes.concat().contains(&format!("`cairn cert revoke {host}`")));
    }
}

#[test]
fn a_machine_that_was_off_during_its_removal_is_remembered() {
    for (host, ending) in ["m1", "m3"].into_iter().flat_map(|host| (0..3).map(move |ending| (host, ending))) {
        let mut model = running(3, 1);
        model.suffer(Fault::PowerCut, host);
        model.node(host).machine.data = Data::None;
        model.operator.remove(host);
        model.add(host == "m3");
        for _ in 0..2 {
            model.apply().unwrap();
            assert!(model.dry_run().unwrap().notes.concat().starts_with(&format!("{host} was removed from")));
        }
        // The folder remembers the machine until (0) it returns, (1) its certificate is revoked, or (2) the
        // history forgets it and its host gets a new certificate.
        match ending {
            0 => {
                model.heal(host, &Node::default());
                assert!(model.nodes[host].machine.data != Data::None, "it has not returned");
            }
            1 => {
                model.operator.revoke(host);
                model.operator.goal.revoked.insert(host.to_owned());
            }
            _ => {
                *model.node(host) = Node::default();
                model.operator.goal.history.forget(&[host.to_owned()]);
                model.operator.issue(host, 1);
            }
        }
        model.apply().unwrap();
        let history = &model.operator.goal.history;
        assert!(history.removed.is_empty() && history.absent.is_empty());
        assert!(ending != 0 || model.nodes[host].machine.process.is_none());
    }
}
