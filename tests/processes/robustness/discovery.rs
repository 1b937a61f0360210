//! Members find each other at a discovery service, which is another Cairn or real etcd.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, GetOptions};
use tempfile::TempDir;
use tests::{Server, wait_for};
use tokio::task::spawn_blocking;

/// Starts a member with this discovery service, and waits until the cluster serves.
fn member(directory: &Path, name: &str, service: &str, token: &str, more: &[&str]) -> Result<Server> {
    Server::start_configured(directory, |client, peer| {
        let mut flags = vec![
            format!("--name={name}"),
            format!("--data-dir={}", directory.display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--discovery-token={token}"),
            format!("--discovery-endpoints={service}"),
        ];
        flags.extend(more.iter().map(|flag| (*flag).to_owned()));
        (flags, Vec::new())
    })
}

/// Registers a cluster of this size at the service.
async fn order(service: &mut Client, token: &str, size: &str) -> Result<()> {
    service.put(format!("/_etcd/registry/{token}/_config/size"), size, None).await?;
    Ok(())
}

/// Waits until so many members are registered.
async fn becomes_registered(service: &mut Client, token: &str, many: i64) -> Result<()> {
    let prefix = format!("/_etcd/registry/{token}/members/");
    let all = GetOptions::new().with_prefix().with_count_only();
    wait_for("members are registered", async || {
        let found = service.get(prefix.clone(), Some(all.clone())).await.ok()?;
        (found.count() == many).then_some(())
    })
    .await
}

/// Three members find each other, although the service stops for a while. Further members, and members of an
/// unknown token, are refused. A member with data does not need the service.
async fn three_meet(start: impl Fn(&Path) -> Result<Server>) -> Result<()> {
    let directory = TempDir::new()?;
    let path = |name: &str| directory.path().join(name);
    let service = start(&path("service"))?;
    let endpoint = service.endpoint();
    let mut client = service.client().await?;
    let refused = |name: &str, token: &str, words: &str| {
        let refusal = member(&path(name), name, &endpoint, token, &[]).err();
        let refusal = format!("{:?}", refusal.context("it is refused")?);
        let advice = "failed to bootstrap; discovery token was already used";
        ensure!(refusal.contains(words) && refusal.contains(advice), "{name}: {refusal}");
        anyhow::Ok(())
    };
    refused("unordered", "nobody", "discovery: size key not found")?;
    order(&mut client, "bad", "many").await?;
    refused("badly", "bad", "discovery: size key is bad")?;

    order(&mut client, "good", "3").await?;
    let begin = |name: &'static str| {
        let path = path(name);
        let endpoint = endpoint.clone();
        spawn_blocking(move || member(&path, name, &endpoint, "good", &[]))
    };
    let mut starting = vec![begin("a")];
    becomes_registered(&mut client, "good", 1).await?;
    let service = service.kill()?.start()?;
    let mut client = service.client().await?;
    starting.push(begin("b"));
    becomes_registered(&mut client, "good", 2).await?;
    starting.push(begin("c"));
    let mut members = Vec::new();
    for member in starting {
        members.push(member.await??);
    }
    let mut client = members[0].client().await?;
    let mut names: Vec<String> =
        client.member_list().await?.members().iter().map(|member| member.name().to_owned()).collect();
    names.sort();
    ensure!(names == ["a", "b", "c"], "{names:?}");
    members[1].client().await?.put("k", "v", None).await?;
    ensure!(client.get("k", None).await?.count() == 1, "one cluster");
    refused("late", "good", "discovery: cluster is full")?;

    // A member with data does not ask the service again.
    drop(service);
    let again = members.pop().context("three")?.kill()?.start()?;
    let words = "discovery token is ignored since cluster already initialized; valid logs are found";
    ensure!(again.log().iter().any(|line| line.contains(words)), "{:#?}", again.log());
    ensure!(again.client().await?.get("k", None).await?.count() == 1, "its data");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_find_each_other_at_a_cairn() -> Result<()> {
    three_meet(|directory| Server::start(directory, &[])).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn three_members_find_each_other_at_an_etcd() -> Result<()> {
    three_meet(|directory| Server::start_etcd(directory, &[])).await
}
