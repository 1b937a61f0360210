//! The requests that `apply` sends to the cluster, with the folder's certificate for the user `root`. Each
//! observation uses new connections.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use api::UnaryRequest;
use api::cairnpb::{OverviewRequest, OverviewResponse};
use api::etcdserverpb::{
    AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, Member,
    MemberListRequest, MemberRemoveRequest, RangeRequest,
};
use client::{Client, Settings};
use futures_util::future::join_all;
use settings::config::url::Url;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::facts::Server;
use crate::folder::KUBERNETES;
use crate::folder::texts::endpoints;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The flags of `cairn ctl` that authenticate it as `root`, each with its file in the folder's `certs`.
const ROOT_TLS_FLAGS: [(&str, &str); 3] =
    [("--cacert", "ca.crt"), ("--cert", "root.crt"), ("--key", "root.key")];

pub(super) struct Cluster {
    runtime: Runtime,
    settings: Settings,
    certs: PathBuf,
}

impl Cluster {
    pub(super) fn new(certs: &Path) -> Result<Cluster, String> {
        let [trusted_ca_file, cert_file, key_file] = ROOT_TLS_FLAGS.map(|(_, name)| Some(certs.join(name)));
        let tls =
            tls::Client::new(tls::Settings { trusted_ca_file, cert_file, key_file, ..Default::default() });
        let tls = tls.map_err(|error| {
            format!("cannot load the TLS files of root: {error}. Run `cairn init` to issue them again")
        })?;
        // The handshake offers the same ALPN protocols as Cairn's other client commands.
        let tls = tls.speaking(&tls::COMMAND_PROTOCOLS);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| error.to_string())?;
        let settings =
            Settings { tls, dial_timeout: Duration::from_secs(3), is_command: true, ..Settings::default() };
        Ok(Cluster { runtime, settings, certs: certs.to_owned() })
    }

    /// Queries the servers at `hosts` concurrently. Returns the state of each, or the reason why it is
    /// unknown.
    pub(super) fn observe(&self, hosts: &[&String]) -> BTreeMap<String, Result<Server, String>> {
        let visits = self.runtime.block_on(join_all(hosts.iter().map(|host| self.visit(host))));
        // A member is identified by the host of its peer URL. The member's name is used instead in two cases:
        // the member has no valid peer URL, or `hosts` contains its name but not the host of that URL.
        let host_of = |member: &Member| {
            let url = member.peer_ur_ls.first().and_then(|url| Url::parse(url).ok());
            match url.map(|url| url.host.trim_matches(['[', ']']).to_ascii_lowercase()) {
                Some(host) if hosts.contains(&&host) || !hosts.contains(&&member.name) => host,
                _ => member.name.clone(),
            }
        };
        let server = |(overview, members, server): (OverviewResponse, Vec<Member>, Server)| {
            let header = overview.header.unwrap_or_default();
            let is_disconnected = |member: &&Member| {
                overview.peers.iter().any(|peer| peer.id == member.id && !peer.is_connected)
            };
            Server {
                cluster: header.cluster_id,
                is_replica: overview.is_replica,
                is_leader: overview.leader == header.member_id,
                members: members.iter().map(|member| (host_of(member), member.id)).collect(),
                voters: members.iter().filter(|member| !member.is_learner).map(host_of).collect(),
                disconnected: members.iter().filter(is_disconnected).map(host_of).collect(),
                alarms: overview.alarms.iter().map(|alarm| alarm.alarm().as_str_name().to_owned()).collect(),
                problems: overview.problems.iter().map(|one| one.name.escape_debug().to_string()).collect(),
                // A fence makes the cluster reject writes while its standbys are promoted.
                is_fenced: overview.fence.is_some(),
                bytes_in_use: overview.db_size_in_use.unsigned_abs(),
                quota: if overview.quota > 0 { overview.quota.unsigned_abs() } else { u64::MAX },
                version: overview.cairn_version.escape_debug().to_string(),
                ..server
            }
        };
        hosts.iter().zip(visits).map(|(host, visit)| ((*host).clone(), visit.map(server))).collect()
    }

    /// Returns a server's overview (Cairn's extended status), its member list, and a `Server` in which only
    /// `is_ready`, `has_differing_data` and `has_authentication` are filled in.
    async fn visit(&self, host: &str) -> Result<(OverviewResponse, Vec<Member>, Server), String> {
        let client = self.connect(host).await?;
        // This linearizable read shows whether the server is ready, and makes the following responses
        // current.
        let mut is_ready =
            send(&client, RangeRequest { key: "health".into(), count_only: true, ..Default::default() })
                .await
                .is_ok();
        let overview = send(&client, OverviewRequest {}).await?;
        // A member whose data differs from the majority's serves no keys, but votes. It counts as ready, so
        // that `apply` may restart the other members, for example to enable --auto-repair. Such a member
        // refuses the read above, so a linearizable member list shows instead whether it reaches a quorum.
        let has_differing_data =
            !is_ready && overview.problems.iter().any(|problem| problem.is(api::problems::Kind::DataDiffers));
        if has_differing_data {
            is_ready = send(&client, MemberListRequest { linearizable: true }).await.is_ok();
        }
        let mut server = Server { is_ready, has_differing_data, ..Server::default() };
        let mut members = Vec::new();
        if is_ready && !overview.is_replica {
            members = send(&client, MemberListRequest { linearizable: false }).await?.members;
            server.has_authentication =
                send(&client, AuthStatusRequest {}).await.ok().map(|status| status.enabled);
        }
        Ok((overview, members, server))
    }

    async fn connect(&self, host: &str) -> Result<Client, String> {
        let endpoint = endpoints(&[host.to_owned()]);
        // A probe of the endpoint comes first, so that an unreachable server fails with the cause.
        client::web::reach(&self.settings, &endpoint).await.map_err(|error| error.to_string())?;
        Client::connect(&self.settings.at(&endpoint)).await.map_err(|error| error.to_string())
    }

    /// Sends a request to `host`, with retries while the cluster is unavailable. `already_done` is the error
    /// with which the server reports that the change was already made. That error counts as a success.
    fn change<Q: UnaryRequest + Clone>(
        &self,
        host: &str,
        request: Q,
        already_done: Option<api::Error>,
    ) -> Result<(), String> {
        self.runtime.block_on(async {
            let client = self.connect(host).await?;
            let until = Instant::now() + 4 * TIMEOUT;
            loop {
                match client.call(request.clone(), Some(until + TIMEOUT)).await {
                    Err(error) if already_done.is_some_and(|already_done| error.is(already_done)) => {
                        return Ok(());
                    }
                    // A cluster refuses membership changes until its members have been connected for five
                    // seconds.
                    Err(error) if error.is_unavailable() && Instant::now() < until => {
                        tokio::time::sleep(TIMEOUT / 5).await
                    }
                    result => return result.map(drop).map_err(|error| error.to_string()),
                }
            }
        })
    }

    pub(super) fn remove(&self, host: &str, id: u64) -> Result<(), String> {
        self.change(host, MemberRemoveRequest { id }, Some(api::Error::MemberNotFound))
    }

    /// Gives the role `root` to the user `root`, and to kube-apiserver's user if it has a certificate. Then
    /// enables authentication.
    pub(super) fn authenticate(&self, host: &str) -> Result<(), String> {
        for user in
            ["root", KUBERNETES].into_iter().filter(|user| self.certs.join(format!("{user}.crt")).exists())
        {
            let options = Some(api::authpb::UserAddOptions { no_password: true });
            self.change(
                host,
                AuthUserAddRequest { name: user.into(), options, ..Default::default() },
                Some(api::Error::UserAlreadyExist),
            )?;
            self.change(host, AuthUserGrantRoleRequest { user: user.into(), role: "root".into() }, None)?;
        }
        self.change(host, AuthEnableRequest {}, None)
    }

    /// Runs `cairn ctl snapshot save` as a child process, without the operator's `ETCDCTL_` variables, which
    /// could conflict with the flags.
    pub(super) fn save_snapshot(&self, host: &str, file: &Path) -> Result<(), String> {
        let mut command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
        command
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"ETCDCTL_")));
        command.args(["ctl", "--endpoints", &endpoints(&[host.to_owned()])]);
        for (flag, name) in ROOT_TLS_FLAGS {
            command.arg(flag).arg(self.certs.join(name));
        }
        let output =
            command.args(["snapshot", "save", "--"]).arg(file).output().map_err(|error| error.to_string())?;
        let why = String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().to_owned();
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("cannot save the snapshot {}: {why}", file.display()))
        }
    }
}

async fn send<Q: UnaryRequest>(client: &Client, request: Q) -> Result<Q::Response, String> {
    client.call(request, Some(Instant::now() + TIMEOUT)).await.map_err(|error| error.to_string())
}
