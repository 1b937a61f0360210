//! Which tokens and open calls end with which change.

use std::time::Duration;

use api::authpb::UserAddOptions;
use api::etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest};
use auth::{Auth, Caller, Error, Revocation, SimpleTokens, Store, hash_plain_password};

const NOW: Duration = Duration::from_secs(1);

fn add(store: &mut Store, name: &str) {
    let hashed_password = "aGFzaA==".to_owned();
    let add = AuthUserAddRequest { name: name.to_owned(), hashed_password, ..Default::default() };
    store.add_user(&add).unwrap();
}

/// `root` and `ann`, with authentication enabled.
pub(crate) fn users() -> Auth {
    let auth = Auth::new(Store::default(), Duration::from_secs(300));
    auth.change(|store| {
        add(store, "root");
        add(store, "ann");
        store.grant_role("root", "root").unwrap();
        store.enable().unwrap();
    });
    auth
}

fn change_password(auth: &Auth, name: &str) {
    let hashed_password = "b3RoZXI=".to_owned();
    let change =
        AuthUserChangePasswordRequest { name: name.to_owned(), hashed_password, ..Default::default() };
    let changed =
        auth.change_and_revoke(|store| store.change_password(&change), |_| Revocation::TokensOf(name));
    changed.unwrap();
}

/// A member that was behind does not see the entries by which passwords were changed meanwhile.
#[test]
fn a_snapshot_with_changed_users_revokes_all_tokens() {
    let behind = users();
    let ahead = users();
    let token = behind.tokens(|tokens| tokens.assign("ann", "abcdefghijklmnop", 12, NOW));
    let known = |auth: &Auth| auth.caller_of_token(&token, NOW).is_some();
    behind.replace(ahead.read(Store::clone));
    assert!(known(&behind), "nothing has changed");
    change_password(&ahead, "ann");
    behind.replace(ahead.read(Store::clone));
    assert!(!known(&behind));
    let signed = Caller { user: "ann".to_owned(), revision: ahead.revision() - 1 };
    assert!(
        behind.is_revoked(&signed) && !behind.is_revoked(&Caller { revision: ahead.revision(), ..signed })
    );
}

#[test]
fn an_identity_outlives_its_token_and_not_its_password() {
    let auth = users();
    let token = auth.tokens(|tokens| tokens.assign("ann", "abcdefghijklmnop", 12, NOW));
    let caller = || auth.caller_of_token(&token, NOW).ok_or(Error::InvalidToken);
    let ann = auth.identify(false, caller).unwrap();
    let by_certificate = auth.identify(true, caller).unwrap();
    let nobody = auth.identify(false, || Ok(Caller::default())).unwrap();
    assert_eq!((ann.user(), ann.is_anonymous(), nobody.is_anonymous()), ("ann", false, true));
    let user = |identity| auth.read(|store| store.caller(identity)).map(|caller| caller.user);
    auth.tokens(|tokens| tokens.clear());
    change_password(&auth, "root");
    assert_eq!((user(&ann), user(&nobody)), (Ok("ann".to_owned()), Ok(String::new())));
    change_password(&auth, "ann");
    assert_eq!(user(&ann), Err(Error::InvalidToken));
    assert_eq!(user(&by_certificate), Ok("ann".to_owned()), "a certificate is no password");
    assert!(auth.identify(false, caller).is_err());
    assert_eq!(auth.read(|store| store.caller(&nobody)), Ok(Caller::default()));
    auth.change(Store::disable);
    assert_eq!(user(&ann), Ok(String::new()), "without authentication, no call has a user");
}

#[test]
fn only_a_caller_without_name_and_revision_is_anonymous() {
    for (user, revision, expected) in [("", 0, true), ("", 7, false), ("ann", 0, false), ("ann", 7, false)] {
        assert_eq!(Caller { user: user.into(), revision }.is_anonymous(), expected, "{user}@{revision}");
    }
}

#[test]
fn a_login_removes_only_the_expired_tokens() {
    let mut tokens = SimpleTokens::new(Duration::from_secs(10));
    let at = Duration::from_secs;
    assert!(tokens.is_empty());
    tokens.assign("ann", "a", 1, at(0));
    let bob = tokens.assign("bob", "b", 2, at(5));
    tokens.assign("eve", "c", 3, at(10));
    assert_eq!((tokens.len(), tokens.is_empty()), (2, false));
    assert_eq!(tokens.user(&bob, at(10)).as_deref(), Some("bob"));
}

#[test]
fn debug_output_has_no_password_hash() {
    let auth = users();
    let ann = auth.identify(false, || Ok(Caller { user: "ann".into(), revision: 4 })).unwrap();
    assert_eq!(format!("{ann:?}"), r#"Identity("ann")"#);
    assert_eq!(format!("{auth:?}"), "Auth { enabled: true, revision: 4 }");
    assert_eq!(auth.read(|store| format!("{store:?}")), "Store { enabled: true, revision: 4, users: 2 }");
}

#[test]
fn an_entry_with_a_hash_or_without_a_password_is_not_hashed() {
    for (password, given) in [("", ""), ("", "aGFzaA=="), ("secret", "aGFzaA==")] {
        let mut hashed = given.to_owned();
        hash_plain_password(&mut password.to_owned(), &mut hashed, [1, 2]);
        assert_eq!(hashed, given, "{password:?}");
    }
}

#[test]
fn only_a_user_with_a_password_has_a_hash() {
    let mut store = Store::default();
    add(&mut store, "ann");
    let options = Some(UserAddOptions { no_password: true });
    store.add_user(&AuthUserAddRequest { name: "bob".into(), options, ..Default::default() }).unwrap();
    assert_eq!(store.password_hash("ann").unwrap(), "hash");
    assert_eq!(["bob", "unknown"].map(|name| store.password_hash(name)), [None, None]);
    assert_eq!(Vec::from_iter(store.password_hashes()), [b"hash"]);
    let refusals = [Error::AuthFailed, Error::NoPasswordUser, Error::AuthFailed];
    assert_eq!(["ann", "bob", "unknown"].map(|name| store.refusal(name)), refusals);
}
