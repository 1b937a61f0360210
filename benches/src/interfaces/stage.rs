//! The servers on which jobs run.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, LeaseGrantRequest, PutRequest,
};
use rcgen::{KeyPair, PKCS_ECDSA_P384_SHA384};
use rustls::ClientConfig;

use super::calls;
use super::input::Input;
use crate::client::{Connection, run_calls};
use crate::keys::key;
use crate::process::{First, Program, Server};
use crate::saturate::require_tls_with;

/// The password of `root`.
pub(super) const PASSWORD: &str = "secret";

/// `ring` cannot generate RSA keys.
const RSA_KEY: &str = include_str!("../../../crates/net/tls/tests/data/openssl/rsa-2048.key");

/// The settings of a server, and what it has besides the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setup {
    Plain,
    /// Three members.
    Three,
    /// 1,000 users, roles and leases. The user `many` has all roles, the role `many` 1,000 permissions, and
    /// lease 1 as many keys.
    Crowd,
    /// Mutual TLS.
    Ecdsa,
    Rsa,
    /// Authentication, with simple tokens or with JWTs of this method.
    Login(Option<&'static str>),
}

pub(super) struct Stage<'a> {
    pub(super) server: Server,
    pub(super) input: &'a Input,
    /// The revision after the input was stored.
    pub(super) revision: i64,
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// The number of commands that have run.
    pub(super) runs: usize,
}

impl Stage<'_> {
    pub(super) fn start<'a>(program: &Program, setup: Setup, input: &'a Input) -> Result<Stage<'a>> {
        let mut program = Program { members: if setup == Setup::Three { 3 } else { 1 }, ..program.clone() };
        if !matches!(setup, Setup::Login(_)) {
            program.flags.push("--bcrypt-cost=4".to_owned());
        }
        let mut server = Server::start(&program)?;
        let revision = input.store(server.address(0))?;
        let tls = match setup {
            Setup::Ecdsa => Some(require_tls_with(&mut server, true, KeyPair::generate)?),
            Setup::Rsa => Some(require_tls_with(&mut server, true, || KeyPair::from_pem(RSA_KEY))?),
            _ => None,
        };
        match setup {
            Setup::Crowd => run_calls(add_crowd(server.address(0), input.scaled(1_000)))?,
            Setup::Login(method) => require_login(&mut server, method)?,
            Setup::Plain if !input.pairs.is_empty() => {
                // A shutdown writes the input to the database, which would otherwise count for the first job.
                server.stop_member(0)?;
                server.start_again(First::Read)?;
                run_calls(async { calls::list(&Connection::open(server.address(0)).await?, input).await })?;
            }
            _ => {}
        }
        Ok(Stage { server, input, revision, tls, runs: 0 })
    }

    /// The CPU time of all members since they were started.
    pub(super) fn cpu_time(&self) -> Result<Duration> {
        self.server.probe().cpu_time()
    }
}

async fn add_user(connection: &Connection, name: &str) -> Result<()> {
    let user = AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
    connection.auth().user_add(user).await?;
    connection.auth().role_add(AuthRoleAddRequest { name: name.into() }).await?;
    Ok(())
}

async fn add_crowd(address: SocketAddr, count: usize) -> Result<()> {
    let connection = Connection::open(address).await?;
    add_user(&connection, "many").await?;
    for id in 1..=count as i64 {
        let name = format!("service-{id}");
        let key = key("/leased/", id as u64);
        add_user(&connection, &name).await?;
        let grant = AuthUserGrantRoleRequest { user: "many".into(), role: name };
        connection.auth().user_grant_role(grant).await?;
        let perm = Some(api::authpb::Permission { key: key.clone(), ..Default::default() });
        let grant = AuthRoleGrantPermissionRequest { name: "many".into(), perm };
        connection.auth().role_grant_permission(grant).await?;
        connection.lease().lease_grant(LeaseGrantRequest { id, ttl: 3_600 }).await?;
        connection.kv().put(PutRequest { key, lease: 1, ..Default::default() }).await?;
    }
    Ok(())
}

fn require_login(server: &mut Server, method: Option<&str>) -> Result<()> {
    if let Some(method) = method {
        let key = match method {
            "RS256" => KeyPair::from_pem(RSA_KEY),
            "ES384" => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
            _ => KeyPair::generate(),
        };
        let path = server.home().join("token.key");
        std::fs::write(&path, key?.serialize_pem())?;
        server
            .start_with(vec![format!("--auth-token=jwt,sign-method={method},priv-key={}", path.display())])?;
    }
    run_calls(async {
        let connection = Connection::open(server.address(0)).await?;
        add_user(&connection, "root").await?;
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        connection.auth().user_grant_role(grant).await?;
        connection.auth().auth_enable(AuthEnableRequest {}).await.context("cannot enable authentication")?;
        Ok(())
    })
}
