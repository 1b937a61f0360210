//! Starts the two systems of a comparison with the same settings: one member each, or a cluster each.

use std::process::Command;
use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use tests::{Cluster, Plan, Proxy, Server, System, connect, wait_for};

/// These flags give lone members the same ids and member lists. Nobody connects to these URLs; the members
/// listen on others.
const IDENTITY: [&str; 6] = [
    "--initial-advertise-peer-urls",
    "http://127.0.0.1:2380",
    "--initial-cluster",
    "default=http://127.0.0.1:2380",
    "--advertise-client-urls",
    "http://127.0.0.1:2379",
];

/// Without fsync, since no data has to survive, and with passwords that are hashed quickly.
const QUICK: [&str; 3] = ["--unsafe-no-fsync", "--bcrypt-cost", "4"];

/// The URLs of clusters are real, so the ids and URLs of their members differ between the two systems. They
/// are replaced by these numbers, one for each member, from 0.
pub(crate) const MEMBER: u64 = 0x5eed_1000_0000_0000;

/// Real etcd and Cairn, both new and empty. They stop when this is dropped.
pub(crate) struct Pair {
    pub(crate) etcd: TestedSystem,
    pub(crate) cairn: TestedSystem,
    _servers: Servers,
}

/// One of the two systems.
#[derive(Clone, Default)]
pub(crate) struct TestedSystem {
    /// The URLs of its members for clients. The first one leads.
    pub(crate) endpoints: Vec<String>,
    /// Its member ids, in the same order. Empty if both systems have the same ids.
    pub(crate) ids: Vec<u64>,
    /// Other texts that differ between the systems, with their replacements.
    replacements: Vec<(String, String)>,
}

impl TestedSystem {
    /// Replaces each id and URL.
    pub(crate) fn hide(&self, text: &str) -> String {
        if self.replacements.is_empty() {
            return text.to_owned();
        }
        let text =
            self.replacements.iter().fold(text.to_owned(), |text, (own, neutral)| text.replace(own, neutral));
        // The term is no difference. etcdctl may print it in the middle of a line.
        ["\"raft_term\":", "\"RaftTerm\" : "]
            .into_iter()
            .fold(text, |text, marker| without_number(&text, marker))
    }
}

/// Removes the number behind each occurrence of a marker.
fn without_number(text: &str, marker: &str) -> String {
    let mut pieces = text.split(marker);
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |text, piece| {
        let rest = piece.trim_start_matches(|c: char| c.is_ascii_digit());
        format!("{text}{marker}0{rest}")
    })
}

#[allow(clippy::large_enum_variant, reason = "there is one for each pair of servers")]
enum Servers {
    Lone { _servers: [Server; 2], _directory: TempDir, _proxy: Option<Proxy> },
    Several { _clusters: [Cluster; 2] },
}

/// The route to the second system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Directly.
    Direct,
    /// Through Cairn's proxy.
    Proxied,
    /// Through Cairn's proxy to a second etcd.
    ProxiedEtcd,
}

/// The number of members of each system: `CAIRN_TEST_MEMBERS`, or one.
pub(crate) fn members() -> usize {
    tests::support::count("CAIRN_TEST_MEMBERS", 1)
}

/// True if the reference is etcd 3.5, which differs from later versions.
pub(crate) fn reference_is_3_5() -> bool {
    static ANSWER: LazyLock<bool> = LazyLock::new(|| {
        let etcd = tests::etcd_directory().unwrap_or_default().join("etcd");
        let told = Command::new(etcd).arg("--version").output().map(|output| output.stdout);
        String::from_utf8_lossy(&told.unwrap_or_default()).starts_with("etcd Version: 3.5.")
    });
    *ANSWER
}

impl Pair {
    /// Starts both systems.
    pub(crate) fn start(flags: &[&str]) -> Result<Self> {
        Self::start_by(Route::Direct, flags)
    }

    /// As [`Pair::start`], with this route to the second system.
    pub(crate) fn start_by(route: Route, flags: &[&str]) -> Result<Self> {
        if members() > 1 {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            return runtime.block_on(Self::start_clusters(flags));
        }
        let directory = tempfile::tempdir()?;
        let flags: Vec<&str> = IDENTITY.into_iter().chain(QUICK).chain(flags.iter().copied()).collect();
        let (etcd, cairn) = std::thread::scope(|scope| {
            let etcd = scope.spawn(|| Server::start_etcd(&directory.path().join("etcd"), &flags));
            let start = if route == Route::ProxiedEtcd { Server::start_etcd } else { Server::start };
            let cairn = start(&directory.path().join("cairn"), &flags);
            (etcd.join().expect("starting does not panic"), cairn)
        });
        let servers = [etcd?, cairn?];
        let [etcd, mut cairn] = servers
            .each_ref()
            .map(|server| TestedSystem { endpoints: vec![server.endpoint()], ..TestedSystem::default() });
        let proxy = (route != Route::Direct)
            .then(|| Proxy::start("grpc-proxy", &cairn.endpoints, &[]))
            .transpose()?;
        if let Some(proxy) = &proxy {
            cairn.endpoints = vec![proxy.endpoint()];
        }
        let servers = Servers::Lone { _servers: servers, _directory: directory, _proxy: proxy };
        Ok(Self { etcd, cairn, _servers: servers })
    }

    async fn start_clusters(flags: &[&str]) -> Result<Self> {
        let plan = |system| {
            let plan = Plan::of(members()).flags(&QUICK).flags(flags);
            Plan { systems: vec![system; members()], ..plan }
        };
        let (etcd, cairn) = tokio::join!(system(plan(System::Etcd)), system(plan(System::Cairn)));
        let (etcd, etcds) = etcd.context("etcd")?;
        let (cairn, cairns) = cairn.context("cairn")?;
        Ok(Self { etcd, cairn, _servers: Servers::Several { _clusters: [etcds, cairns] } })
    }
}

/// Starts a cluster whose first member leads.
async fn system(plan: Plan) -> Result<(TestedSystem, Cluster)> {
    let mut cluster = Cluster::start(plan).await?;
    let indexes: Vec<usize> = cluster.indexes().collect();
    let leader = cluster.leader().await?;
    if leader != 0 {
        cluster.client(&[leader]).await?.move_leader(cluster.id(0)).await?;
        wait_for("the first member leads", async || (cluster.leader().await.ok()? == 0).then_some(()))
            .await?;
    }
    // The start is complete when every member has published its attributes and the cluster version is set.
    // Before that, log indexes would differ.
    let mut client = cluster.client(&indexes).await?;
    wait_for("all members are known", async || {
        let list = client.member_list().await.ok()?;
        list.members().iter().all(|member| !member.client_urls().is_empty()).then_some(())
    })
    .await?;
    let cluster_id = client.member_list().await?.header().context("a header")?.cluster_id();

    let endpoints = cluster.endpoints(&indexes);
    let ids: Vec<u64> = indexes.iter().map(|&index| cluster.id(index)).collect();
    let mut replacements = Vec::new();
    let mut add = |id: u64, neutral: u64| {
        replacements.push((id.to_string(), neutral.to_string()));
        // With the spaces with which etcdctl pads a short id, after the one that always follows.
        replacements.push((format!(" {id:16x}"), format!(" {neutral:x}")));
        replacements.push((format!("{id:x}"), format!("{neutral:x}")));
    };
    add(cluster_id, MEMBER - 1);
    ids.iter().zip(MEMBER..).for_each(|(&id, neutral)| add(id, neutral));
    for index in indexes {
        replacements.push((cluster.endpoint(index), format!("CLIENTS-OF-{index}")));
        replacements.push((cluster.advertised_peer(index), format!("MEMBERS-OF-{index}")));
    }
    Ok((TestedSystem { endpoints, ids, replacements }, cluster))
}

/// The error for a request without a token if authentication is enabled.
const NOBODY: &str = "etcdserver: user name is empty";

/// Waits until a member has applied all acknowledged writes. Otherwise its serializable answers could lag, in
/// each system differently.
pub(crate) async fn catch_up(endpoint: &str) -> Result<()> {
    match connect(&[endpoint.to_owned()], tests::TIMEOUT).await?.get("?", None).await {
        // With authentication enabled the read is refused, but only after the read round.
        Err(etcd_client::Error::GRpcStatus(status)) if status.message() == NOBODY => Ok(()),
        answer => Ok(answer.map(drop)?),
    }
}
