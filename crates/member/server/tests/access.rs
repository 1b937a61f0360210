//! Users and tokens of whole members, asked as the services do.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{
    MemberSetup, RunningMember, find, put, ready, start_cluster_with, stop_all, wait_until,
};
use api::Method;
use api::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, LeaseGrantRequest,
};
use apply::Rejection;
use auth::{Caller, Error};
use server::{ClusterState, Config, Member, PasswordSetup, RootPassword};
use service::access::{authenticate, await_token};
use service::consensus::{Outcome, ProposalMode, propose};
use service::{Call, Credentials, users};

fn config(config: Config) -> Config {
    Config { bcrypt_cost: 4, ..config }
}

async fn user(member: &Member, name: &str, password: &str) {
    let add = AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
    users::user_add(member, &Call::new(Method::UserAdd, Credentials::default()), add).await.unwrap();
}

async fn put_as(member: &Member, caller: &Caller) -> Outcome {
    propose(member, caller, put("k", "v"), ProposalMode::Normal).await.unwrap()
}

/// Creates `root`, and `ann` without permissions, and enables authentication.
pub(crate) async fn set_up(member: Arc<Member>) {
    user(&member, "root", "rootpw").await;
    user(&member, "ann", "annpw").await;
    let grant = AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() };
    member.propose(grant).await.unwrap().unwrap();
    member.propose(AuthEnableRequest {}).await.unwrap().unwrap();
}

async fn token(member: &Arc<Member>, name: &str, password: &str) -> Result<Credentials, Rejection> {
    let request = AuthenticateRequest { name: name.into(), password: password.into() };
    let call = Call::new(Method::Authenticate, Credentials::default());
    match users::authenticate(&**member, &call, request).await {
        Ok(response) => Ok(Credentials { token: Some(response.token), common_name: None }),
        Err(service::Error::Rejected(rejection)) => Err(rejection),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_token_identifies_the_user_that_logged_in() {
    let directory = tempfile::tempdir().unwrap();
    let (setup, listener) = MemberSetup::new(directory.path(), "a");
    let settings = || config(setup.config(std::slice::from_ref(&setup)));
    let running = RunningMember::start(&setup, listener, settings()).unwrap();
    running.run(async |member: Arc<Member>| {
        assert_eq!(token(&member, "ann", "annpw").await, Err(Error::NotEnabled.into()));
        set_up(Arc::clone(&member)).await;
        let shown = token(&member, "ann", "annpw").await.unwrap();
        let revision = member.auth().revision();
        assert_eq!(authenticate(&*member, &shown), Ok(Caller { user: "ann".into(), revision }));
        // An unknown user, and an empty password, get the same error as a wrong password.
        for (name, password) in [("ann", "rootpw"), ("nobody", "annpw"), ("", ""), ("ann", "")] {
            assert_eq!(token(&member, name, password).await, Err(Error::AuthFailed.into()), "{name}");
        }
        let wrong = Credentials { token: Some("aaaaaaaaaaaaaaaa.5".into()), common_name: None };
        assert_eq!(authenticate(&*member, &wrong), Err(Error::InvalidToken));
        assert_eq!(authenticate(&*member, &Credentials::default()), Ok(Caller::default()));
        // Certificates are not required here, so they identify nobody.
        let named = Credentials { token: None, common_name: Some("root".into()) };
        assert_eq!(authenticate(&*member, &named), Ok(Caller::default()));
        let refused = put_as(&member, &Caller::default()).await;
        assert_eq!(refused.unwrap_err(), Error::UserEmpty.into());
        let caller = authenticate(&*member, &shown).unwrap();
        let refused = put_as(&member, &caller).await;
        assert_eq!(refused.unwrap_err(), Error::PermissionDenied.into());
        let root = authenticate(&*member, &token(&member, "root", "rootpw").await.unwrap()).unwrap();
        assert!(put_as(&member, &root).await.is_ok());
        // A new password ends the tokens for the old one, and the old one.
        let call = Call::new(Method::UserChangePassword, token(&member, "root", "rootpw").await.unwrap());
        let change = AuthUserChangePasswordRequest {
            name: "ann".into(),
            password: "newpw".into(),
            ..Default::default()
        };
        users::user_change_password(&*member, &call, change).await.unwrap();
        assert_eq!(authenticate(&*member, &shown), Err(Error::InvalidToken));
        assert_eq!(token(&member, "ann", "annpw").await, Err(Error::AuthFailed.into()));
        assert!(token(&member, "ann", "newpw").await.is_ok());
        let refused = put_as(&member, &root).await;
        assert_eq!(refused.unwrap_err(), Error::OldRevision.into(), "of before the change");
    });
    let setup = running.stop();

    // The name in a certificate counts if certificates are required.
    let settings = Config { client_cert_auth: true, ..settings() };
    let running = RunningMember::start(&setup, setup.listen(), settings).unwrap();
    running.run(async |member: Arc<Member>| {
        member.linearize().await.unwrap();
        assert!(member.auth().is_enabled());
        let named = Credentials { token: None, common_name: Some("root".into()) };
        let root = authenticate(&*member, &named).unwrap();
        assert!(put_as(&member, &root).await.is_ok());
        assert!(token(&member, "ann", "newpw").await.is_ok());
    });
    running.stop();
}

/// A leader's own requests have root's permissions: leases expire, whoever may write their keys.
#[test]
fn leases_expire_while_authentication_is_enabled() {
    let directory = tempfile::tempdir().unwrap();
    let running = start_cluster_with(directory.path(), &["a"], config).remove(0);
    running.run(async |member: Arc<Member>| {
        member.propose(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap().unwrap();
        let leased = api::etcdserverpb::PutRequest { lease: 7, ..put("k", "v") };
        member.propose(leased).await.unwrap().unwrap();
        set_up(member).await;
    });
    assert!(find(running.member(), "k").is_some());
    running.advance_leases(Duration::from_secs(600));
    wait_until("the lease has expired", || find(running.member(), "k").is_none());
    running.stop();
}

/// A client uses a token at another member than the one that issued it, and that member may be behind.
#[test]
fn a_token_is_valid_at_every_member() {
    let directory = tempfile::tempdir().unwrap();
    let members = start_cluster_with(directory.path(), &["a", "b", "c"], config);
    members[0].run(set_up);
    for (at, running) in members.iter().enumerate() {
        let shown = running.run(async |member: Arc<Member>| {
            member.linearize().await.unwrap();
            token(&member, "ann", "annpw").await.unwrap()
        });
        let other = &members[(at + 1) % members.len()];
        let caller = other.run(async move |member: Arc<Member>| {
            await_token(&*member, &shown).await;
            // The member does not wait for a token with an index in the future.
            let token = shown.token.as_ref().unwrap().split_once('.').unwrap().0.to_owned();
            let made_up = Credentials { token: Some(format!("{token}.{}", u64::MAX - 1)), common_name: None };
            await_token(&*member, &made_up).await;
            assert_eq!(authenticate(&*member, &made_up), Err(Error::InvalidToken));
            authenticate(&*member, &shown)
        });
        assert_eq!(caller.unwrap().user, "ann", "of member {at}");
    }
    stop_all(members);
}

#[test]
fn only_an_initial_member_enforces_the_password_on_existing_data() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = start_cluster_with(directory.path(), &["a"], config);
    members[0].put("k", "1").unwrap();
    let (added, listener) = MemberSetup::new(directory.path(), "b");
    let url = added.url.clone();
    members[0]
        .run(move |member| async move { controllers::membership::add(&*member, &[url], true).await })
        .unwrap();
    let cluster = [members[0].setup.clone(), added.clone()];
    let start = |setup: &MemberSetup, listener, joins_otherwise| {
        let root_password =
            RootPassword::new("rootpw", PasswordSetup { joins_otherwise, ..PasswordSetup::default() }).ok();
        let cluster_state = if joins_otherwise { ClusterState::Existing } else { ClusterState::New };
        let settings = Config { cluster_state, root_password, ..setup.config(&cluster) };
        RunningMember::start(setup, listener, config(settings)).unwrap()
    };
    let is_locked = |running: &RunningMember| {
        running.run(async |member: Arc<Member>| {
            member.ready().await;
            assert_eq!(server::is_port_unprotected(&member), !member.auth().is_enabled());
            assert_eq!(server::password_advice(&member).is_none(), member.auth().is_enabled());
            member.auth().is_enabled()
        })
    };
    let joined = start(&added, listener, true);
    assert!(!is_locked(&joined));
    joined.stop();
    for joins in [true, false] {
        let restarted = start(&added, added.listen(), joins);
        assert!(!is_locked(&restarted));
        restarted.stop();
    }
    let founder = members.remove(0).stop();
    members.push(start(&founder, founder.listen(), true));
    ready(&members);
    assert!(is_locked(&members[0]));
    stop_all(members);
}
