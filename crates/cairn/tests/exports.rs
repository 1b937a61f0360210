//! etcd serves no value from an export that a client had compacted.
#![allow(clippy::unwrap_used)]

use testkit::{Member, etcd_binaries, wait_until};

use crate::starts::{CAIRN, Machine};

/// Stopped members that keep the value "old" at revision 2, which is compacted for clients.
fn with_kept_history<const N: usize>() -> [Machine; N] {
    let mut machines: [Machine; N] = std::array::from_fn(|at| Machine::new(&format!("m{at}")));
    Member::form_cluster(machines.iter_mut().map(|machine| &mut machine.member));
    let _running = machines.each_ref().map(|it| it.spawn(CAIRN, "$0 $@ --data-dir=data --keep-history=1h"));
    wait_until("history is kept", || machines[0].cairn("status").contains("History"));
    machines[0].put("old");
    machines[0].put("new");
    assert_eq!(machines[0].cairn("ctl compact 3"), "compacted revision 3\n");
    machines.iter().for_each(|machine| assert_eq!(machine.value(), "new"));
    machines
}

const EXPORT: &str = "migrate export --in-place --data-dir=data";

#[test]
#[ignore = "needs etcd"]
fn kept_history_is_compacted_for_one_member_and_on_request_for_several() {
    let alone = with_kept_history::<1>();
    let pair = with_kept_history::<2>();
    assert!(alone[0].cairn(EXPORT).starts_with("Converted"));
    for machine in &pair {
        let refusal = machine.cairn(EXPORT);
        assert!(refusal.contains("Switch it off") && refusal.contains("--compact"), "{refusal}");
        assert!(machine.cairn(&format!("{EXPORT} --compact")).starts_with("Converted"));
    }
    let machines = Vec::from_iter(alone.iter().chain(&pair));
    let start = |machine: &&Machine| machine.spawn(etcd_binaries().join("etcd"), "$0 $@ --data-dir=data");
    let _running = Vec::from_iter(machines.iter().map(start));
    for machine in machines {
        assert_eq!(machine.value(), "new");
        let old = machine.cairn("ctl get key --rev=2");
        assert!(old.contains("has been compacted"), "{old}");
    }
    let hash =
        |machine: &Machine| machine.cairn("ctl endpoint hashkv").split_once(", ").unwrap().1.to_owned();
    assert_eq!(hash(&pair[0]), hash(&pair[1]));
}
