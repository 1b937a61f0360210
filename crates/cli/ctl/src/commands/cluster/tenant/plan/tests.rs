//! Runs generated commands on generated clusters, and interrupts them after each write.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use super::*;

const PREFIXES: [&str; 8] = ["/cp1", "/cp1/", "/cp10", "/cp10/", "/cp1/inner/", "/", "c", "cp-"];
const USERS: [&str; 4] = ["", "ann", "bob", "eve"];
const KEYS: [&str; 10] = [
    "/cp1",
    "/cp1/a",
    "/cp1/part",
    "/cp1/inner/a",
    "/cp10",
    "/cp10/a",
    "/z",
    "cp-a",
    "cz",
    "compact_rev_key/t",
];

/// The tenants, the users, and the role of the tenant `t`.
#[derive(Clone, Debug, PartialEq)]
struct State {
    tenants: Tenants,
    users: BTreeSet<String>,
    holders: BTreeSet<String>,
    role: Option<Vec<Permission>>,
    record: Option<Vec<Permission>>,
}

impl State {
    /// The states before a command and after each of its writes. A write that a member would refuse panics.
    fn run(&self, request: &ChangeTenantRequest) -> Result<Vec<State>, String> {
        let change = Change::new(&self.tenants, request.clone())?;
        let user = &change.after.user;
        let holders = Vec::from_iter(self.holders.clone());
        let role = self.role.clone();
        let record = self.record.clone();
        let access = Access { role, holders, has_user: self.users.contains(user), record };
        let mut state = self.clone();
        let mut states = vec![self.clone()];
        for step in change.steps(&access)? {
            match step {
                Step::Save(request) => {
                    state.tenants =
                        state.tenants.with(state.tenants.check_proposal(&request).unwrap().unwrap());
                }
                Step::RevokeRole(user) => assert!(state.holders.remove(&user)),
                Step::AddRole => assert!(state.role.replace(Vec::new()).is_none()),
                Step::Revoke(revoked) => state.role.as_mut().unwrap().retain(|one| *one != revoked),
                Step::Grant(granted) => state.role.as_mut().unwrap().push(granted),
                Step::AddUser => assert!(state.users.insert(user.clone())),
                Step::GrantRole => assert!(state.users.contains(user) && state.holders.insert(user.clone())),
                Step::AddRecord => assert!(state.record.replace(Vec::new()).is_none()),
                Step::Record(granted) => state.record.as_mut().unwrap().push(granted),
                Step::DeleteRecord => assert!(state.record.take().is_some()),
            }
            states.push(state.clone());
        }
        Ok(states)
    }

    /// Who may read or write which key.
    fn rights(&self) -> BTreeSet<(&str, &str, Type)> {
        let mut rights = BTreeSet::new();
        for permission in self.role.iter().flatten() {
            for key in KEYS.into_iter().filter(|key| range(permission).contains(key.as_bytes())) {
                let has = |kind: &Type| [*kind, Type::Readwrite].contains(&permission.perm_type());
                for kind in [Type::Read, Type::Write].into_iter().filter(has) {
                    rights.extend(self.holders.iter().map(|user| (user.as_str(), key, kind)));
                }
            }
        }
        rights
    }
}

fn request(name: &str, prefix: Option<&'static str>, user: Option<&str>) -> ChangeTenantRequest {
    let name = name.to_owned();
    let prefix = prefix.map(Bytes::from);
    let user = user.map(str::to_owned);
    ChangeTenantRequest { name, prefix, user, quota: Some(1 << 20), ..Default::default() }
}

/// Any state that an operator or an earlier release can leave, and any command.
fn generated(below: &mut impl FnMut(usize) -> usize) -> (State, ChangeTenantRequest) {
    let mut tenants = Tenants::default();
    for (name, user, absent) in [("t", USERS[below(4)], 5), ("other", ["", "joe"][below(2)], 2)] {
        let stored = tenants.check(&request(name, Some(PREFIXES[below(8)]), Some(user)));
        if let Some(tenant) = stored.ok().flatten().filter(|_| below(absent) > 0) {
            tenants = tenants.with(tenant);
        }
    }
    let own = tenants.named("t").map(|own| own.prefix.clone());
    let prefixes = PREFIXES.map(Bytes::from).map(|key| (key.clone(), prefix_end(&key)));
    let mut role = Vec::new();
    for (key, range_end) in prefixes.into_iter().chain(KEYS.map(|key| (key.into(), Bytes::new()))) {
        let is_usual = match range_end.is_empty() {
            true => key == compaction_counter("t"),
            false => own.as_ref() == Some(&key),
        };
        if below(16) < if is_usual { 12 } else { 1 } {
            role.push(Permission { perm_type: below(3) as i32, key, range_end });
        }
    }
    let role = (below(8) > 0).then_some(role);
    let users = BTreeSet::from_iter(USERS[1..].iter().filter(|_| below(5) > 0).map(|user| user.to_string()));
    let holders = users.iter().filter(|_| role.is_some() && below(2) > 0).cloned().collect();
    let prefix = PREFIXES.get(below(10)).copied();
    let user = USERS.get(below(6)).copied();
    let write_rate = [None, Some(0), Some(5_000)][below(3)];
    (
        State { tenants, users, holders, role, record: None },
        ChangeTenantRequest { write_rate, ..request("t", prefix, user) },
    )
}

#[test]
fn an_interrupted_command_grants_no_extra_access_and_can_resume() {
    testkit::seeds::each(0..200, |seed| {
        let mut random = testkit::Random::new(seed);
        let mut interruptions = 0;
        for _ in 0..500 {
            let (before, request) = generated(&mut |limit| random.below(limit));
            let Ok(states) = before.run(&request) else { continue };
            let after = states.last().unwrap();
            let first = before.rights();
            let last = after.rights();
            let most = &first | &last;
            let least = &first & &last;
            for state in &states {
                let case = || format!("{request:?}\nfrom {before:?}\nat {state:?}");
                assert!(state.rights().is_subset(&most), "too much access: {}", case());
                let has_one_range = before.role.as_ref().is_some_and(|role| role.len() == 1)
                    && before.tenants.named("t").is_some_and(|own| {
                        !own.user.is_empty()
                            && on_prefix(before.role.as_ref().unwrap(), &own.prefix).is_some()
                    });
                assert!(!has_one_range || state.rights().is_superset(&least), "clients fail: {}", case());
                let end = state.run(&request).map(|mut states| states.pop().unwrap());
                assert_eq!(end.as_ref(), Ok(after), "{}", case());
                interruptions += 1;
            }
        }
        assert!(interruptions > 1_000, "only {interruptions} interruptions");
    });
}

#[test]
fn a_later_command_cleans_up_interrupted_moves() {
    testkit::seeds::each(0..200, |seed| {
        let mut random = testkit::Random::new(seed);
        let mut abandoned = 0;
        for _ in 0..200 {
            let (users, holders) = Default::default();
            let empty = State { tenants: Tenants::default(), users, holders, role: None, record: None };
            let mut state = empty
                .run(&request("t", Some(PREFIXES[random.below(8)]), Some("ann")))
                .unwrap()
                .pop()
                .unwrap();
            let kind = [Type::Read, Type::Readwrite][random.below(2)];
            state.role.iter_mut().flatten().for_each(|one| one.perm_type = kind.into());
            let mut commands = Vec::new();
            for left in (0..2 + random.below(3)).rev() {
                let user = [None, Some("ann"), Some("bob")][random.below(3)];
                commands.push(request("t", PREFIXES.get(random.below(12)).copied(), user));
                abandoned += usize::from(left == 0 && state.record.is_some());
                let mut states = state.run(commands.last().unwrap()).unwrap();
                state =
                    states.swap_remove(if left == 0 { states.len() - 1 } else { random.below(states.len()) });
            }
            let prefix = state.tenants.named("t").unwrap().prefix.clone();
            let mut role = state.role.clone().unwrap();
            role.retain(|one| one.key != compaction_counter("t"));
            let wanted = Permission { perm_type: kind.into(), range_end: prefix_end(&prefix), key: prefix };
            assert_eq!((role, &state.record), (vec![wanted], &None), "{commands:?}");
        }
        assert!(abandoned > 20, "only {abandoned} moves were abandoned");
    });
}

#[test]
fn tenant_prefixes_nest_only_at_a_slash() {
    let set = |tenants: &Tenants, name: &str, prefix| {
        Change::new(tenants, request(name, Some(prefix), Some(name))).map(|change| tenants.with(change.after))
    };
    let prefixes =
        ["/cp1", "/cp1/", "/cp10", "/cp10/", "/cp1/inner", "/cp1-b", "/cp-", "/cp-b", "a", "ab", "a/b"];
    for (first, second) in prefixes.into_iter().flat_map(|first| prefixes.map(|second| (first, second))) {
        let short = first.min(second);
        let long = first.max(second);
        let both = set(&set(&Tenants::default(), "one", first).unwrap(), "two", second);
        let is_same = short == long.trim_end_matches('/') || short == long;
        let is_refused = is_same || [("/cp-", "/cp-b"), ("a", "ab")].contains(&(short, long));
        assert_eq!(both.is_err(), is_refused, "{first}, {second}: {both:?}");
        if let Ok([outer, inner]) = both.as_deref() {
            let is_nested = long.starts_with(&format!("{}/", short.trim_end_matches('/')));
            assert_eq!(inner.prefix.starts_with(&outer.prefix), is_nested, "{first}, {second}");
        }
    }
}
