//! A token that one member has just issued is valid at every other one.

use anyhow::Result;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::{AuthenticateRequest, RangeRequest};
use etcd_client::{ConnectOptions, Permission, PutOptions};
use tests::{Cluster, Plan};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

/// Repeatedly logs in a new user at one member, and reads at another at once.
async fn log_in_here_and_read_there(tokens: &str) -> Result<()> {
    let cluster = Cluster::start(Plan::of(3).flags(&["--bcrypt-cost", "4", "--auth-token", tokens])).await?;
    let mut client = cluster.client(&[0]).await?;
    client.put("k", "v", None).await?;
    client.role_add("reader").await?;
    client.role_grant_permission("reader", Permission::read("k")).await?;
    client.user_add("root", "secret", None).await?;
    client.role_add("root").await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;

    let mut channels: Vec<Channel> = Vec::new();
    for index in cluster.indexes() {
        channels.push(Endpoint::from_shared(cluster.endpoint(index))?.connect().await?);
    }
    let root = ConnectOptions::new().with_user("root", "secret");
    let mut root = etcd_client::Client::connect([cluster.endpoint(0)], Some(root)).await?;
    for round in 0..30 {
        let name = format!("user-{round}");
        root.user_add(&name, "secret", None).await?;
        root.user_grant_role(&name, "reader").await?;
        let here = round % 3;
        let there = (round + 1 + round / 3 % 2) % 3;
        let login = AuthenticateRequest { name, password: "secret".into() };
        let token = AuthClient::new(channels[here].clone()).authenticate(login).await?.into_inner().token;
        for serializable in [true, false] {
            let mut request =
                Request::new(RangeRequest { key: "k".into(), serializable, ..Default::default() });
            request.metadata_mut().insert("token", token.parse()?);
            let found = KvClient::new(channels[there].clone()).range(request).await;
            let found = found.map_err(|error| {
                anyhow::anyhow!(
                    "round {round}: logged in at member {here}, refused by member {there}: {error}"
                )
            })?;
            assert_eq!(found.into_inner().count, 1);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simple_token_is_valid_at_every_member_at_once() -> Result<()> {
    log_in_here_and_read_there("simple").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signed_token_is_valid_at_every_member_at_once() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let key = directory.path().join("secret");
    std::fs::write(&key, "known to members alone")?;
    log_in_here_and_read_there(&format!("jwt,sign-method=HS256,priv-key={},ttl=10m", key.display())).await
}

/// A key that the user may not write is attached to a lease, which the user may no longer renew. A member
/// that was paused meanwhile is asked at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lags_renews_no_lease_whose_keys_the_caller_may_not_write() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3).flags(&["--bcrypt-cost", "4"])).await?;
    let leader = cluster.leader().await?;
    let behind = cluster.others(leader)[0];
    let mut client = cluster.client(&[leader]).await?;
    client.role_add("writer").await?;
    client.role_grant_permission("writer", Permission::read_write("a")).await?;
    for (user, role) in [("root", "root"), ("ann", "writer")] {
        client.user_add(user, "secret", None).await?;
        client.user_grant_role(user, role).await?;
    }
    client.auth_enable().await?;
    let as_user = |name: &str| Some(ConnectOptions::new().with_user(name, "secret"));
    let mut root = etcd_client::Client::connect([cluster.endpoint(leader)], as_user("root")).await?;
    let mut ann = etcd_client::Client::connect([cluster.endpoint(behind)], as_user("ann")).await?;
    for round in 0..5 {
        let lease = root.lease_grant(600, None).await?.id();
        let leased = || Some(PutOptions::new().with_lease(lease));
        root.put("a", "", leased()).await?;
        ann.lease_keep_alive(lease).await?;
        cluster.pause(behind)?;
        for _ in 0..50 {
            root.put("filler", vec![0; 100_000], None).await?;
        }
        root.put("b", "", leased()).await?;
        cluster.resume(behind)?;
        let refused = ann.lease_keep_alive(lease).await.err().map(|error| error.to_string());
        assert!(
            refused.as_ref().is_some_and(|why| why.contains("permission denied")),
            "{round}: {refused:?}"
        );
        root.lease_revoke(lease).await?;
    }
    Ok(())
}
