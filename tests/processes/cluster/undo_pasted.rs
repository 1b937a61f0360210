//! Every kind of undo command that Cairn prints reverses only its own change, whatever was written before it
//! is pasted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Client, GetOptions, Txn, TxnOp};
use serde_json::{Value, json};
use tests::support::Rng;
use tests::{Server, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::commands::{Ran, printed_after, put, run};

/// Where a command is printed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin {
    Log,
    Console,
    /// The command that writes the plan of a dry run. A command that resumes an undo is the same.
    DryRun,
    /// The command that reverses an undo.
    Undo,
    Import,
    /// The advice of an undo that is refused because a container is deleted.
    Refusal,
    /// `undo --namespace` or `undo --crd`, typed after the later writes.
    Typed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    Keys,
    NamespaceDeletion,
    DefinitionDeletion,
}

/// The value of each key.
type State = BTreeMap<String, String>;

/// One change, the later writes, and the undo.
struct Case<'a> {
    server: &'a Server,
    client: Client,
    random: &'a mut Rng,
    /// The flag that reads the backups; empty for the cluster's history.
    backups: &'a str,
    /// The arguments of `undo` that select the keys.
    scope: String,
    /// The key of the namespace or definition.
    container: Option<String>,
    keys: Vec<String>,
    revision: i64,
}

impl Case<'_> {
    fn cairn(&self, line: &str) -> Result<Ran> {
        run(&format!("cairn {line} --endpoints {}", self.server.endpoint()))
    }

    async fn state(&mut self) -> Result<State> {
        let found = self.client.get("", Some(GetOptions::new().with_all_keys())).await?;
        self.revision = found.header().context("a header")?.revision();
        found.kvs().iter().map(|kv| Ok((kv.key_str()?.to_owned(), kv.value_str()?.to_owned()))).collect()
    }

    fn object(&mut self, is_marked: bool) -> String {
        let mark = if is_marked { r#","deletionTimestamp":"2026-01-01T00:00:00Z""# } else { "" };
        let generation = self.random.below(1 << 30);
        format!(r#"{{"apiVersion":"v1","kind":"Any","metadata":{{"generation":{generation}{mark}}}}}"#)
    }

    async fn write(&mut self, key: &str, is_marked: bool) -> Result<()> {
        let value = self.object(is_marked);
        put(&mut self.client, key, &value).await.map(drop)
    }

    /// About half of the keys, and at least one.
    fn some_keys(&mut self) -> Vec<String> {
        let sure = self.random.below(self.keys.len() as u64) as usize;
        let all = self.keys.iter().enumerate();
        all.filter(|(at, _)| *at == sure || self.random.below(2) == 0).map(|(_, key)| key.clone()).collect()
    }

    /// Writes or deletes some keys in one revision.
    async fn change_keys(&mut self) -> Result<()> {
        let mut operations = Vec::new();
        for key in self.some_keys() {
            operations.push(match !operations.is_empty() && self.random.below(2) == 0 {
                true => TxnOp::delete(key, None),
                false => TxnOp::put(key, self.object(false), None),
            });
        }
        Ok(self.client.txn(Txn::new().and_then(operations)).await.map(drop)?)
    }

    /// Deletes a container as Kubernetes does. An object may outlast it, as after a deletion by force.
    /// Returns the keys of those, which a client has written meanwhile.
    async fn delete_container(&mut self, container: &str) -> Result<BTreeSet<String>> {
        let existing = self.state().await?;
        let mut written = BTreeSet::new();
        self.write(container, true).await?;
        for (at, key) in self.keys.clone().into_iter().enumerate() {
            if at > 0 && self.random.below(5) == 0 {
                self.write(&key, false).await?;
                written.insert(key);
            } else if existing.contains_key(&key) {
                if self.random.below(2) == 0 {
                    self.write(&key, true).await?;
                }
                self.client.delete(key, None).await?;
            }
        }
        self.client.delete(container, None).await?;
        Ok(written)
    }

    /// Returns the keys that were written.
    async fn write_later(&mut self) -> Result<BTreeSet<String>> {
        let mut written = BTreeSet::new();
        let created = self.container.clone().filter(|_| self.random.below(4) > 0);
        if let Some(container) = &created {
            self.write(container, false).await?;
            written.insert(container.clone());
        }
        for key in self.some_keys() {
            self.write(&key, false).await?;
            // Kubernetes deletes nothing in a container that does not exist.
            if created == self.container && self.random.below(3) == 0 {
                self.client.delete(key.as_str(), None).await?;
            }
            written.insert(key);
        }
        Ok(written)
    }

    /// Leaves the history only to the backups, if the case reads those.
    async fn forget(&mut self) -> Result<()> {
        if !self.backups.is_empty() {
            self.state().await?;
            self.cairn("backup now")?.ok()?;
            self.client.compact(self.revision, None).await?;
        }
        Ok(())
    }

    fn logged(&self, revision: i64) -> Result<String> {
        let line = format!("log --since {} --until {revision} {}", revision - 1, self.backups);
        printed_after(&self.cairn(&line)?.ok()?, "undo: ")
    }

    /// Joins the parts that the console gets, as its page does.
    async fn in_console(&self, revision: i64) -> Result<String> {
        let endpoint = self.server.endpoint();
        let request = json!({ "to_revision": revision, "limit": 1 }).to_string();
        let mut stream = TcpStream::connect(endpoint.trim_start_matches("http://")).await?;
        let head = "POST /console/api/inspect/log HTTP/1.0\r\nHost: localhost\r\nCairn-Console: 1";
        stream
            .write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{request}", request.len()).as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let page: Value = serde_json::from_str(body).with_context(|| response.clone())?;
        let part = |name: &str| page["entries"][0]["undo"][name].as_str().with_context(|| page.to_string());
        Ok(format!("{} --endpoints {endpoint}{}", part("before")?, part("after")?))
    }

    /// Returns the number of keys that were undone, and of those that the change and a later write have both
    /// changed.
    async fn check(mut self, origin: Origin) -> Result<[usize; 2]> {
        for key in self.container.clone().into_iter().chain([self.keys[0].clone()]).chain(self.some_keys()) {
            self.write(&key, false).await?;
        }
        if origin == Origin::Undo {
            self.change_keys().await?;
        }
        let before = self.state().await?;
        let to = self.revision;
        let mut later = BTreeSet::new();
        let mut printed = String::new();
        match (origin, self.container.clone()) {
            (_, Some(container)) => later = self.delete_container(&container).await?,
            (Origin::Undo, _) => {
                printed = self.cairn(&format!("undo --to {} --yes {}", to - 1, self.scope))?.ok()?
            }
            (Origin::Import, _) => {
                let keys = Vec::from_iter(
                    self.some_keys().iter().map(|key| json!({ "key": key, "value": "imported" })),
                );
                printed = self.cairn(&format!("import - --yes <<< '{}'", json!({ "keys": keys })))?.ok()?;
            }
            _ => self.change_keys().await?,
        }
        let changed = self.state().await?;
        let seen = self.revision;
        let Case { backups, .. } = self;
        let line = match origin {
            Origin::DryRun => {
                let to = if self.container.is_some() { String::new() } else { format!("--to {to}") };
                self.forget().await?;
                let plan = self.cairn(&format!("undo {to} --dry-run {backups} {}", self.scope))?.ok()?;
                Some(printed_after(&plan, "To write it: ")?)
            }
            Origin::Undo => Some(printed_after(&printed, "To undo this undo: ")?),
            Origin::Import => Some(printed_after(&printed, "To undo it: ")?),
            Origin::Refusal => {
                self.forget().await?;
                let refused = self.cairn(&format!("undo {} --exact --to {to} {backups}", self.keys[0]))?;
                Some(printed_after(&refused.out, "Undo that deletion first: ")?)
            }
            Origin::Log | Origin::Console | Origin::Typed => None,
        };
        later.append(&mut self.write_later().await?);
        self.forget().await?;
        let line = match (line, origin) {
            (Some(line), _) => line,
            (None, Origin::Log) => self.logged(seen)?,
            (None, Origin::Console) => self.in_console(seen).await?,
            (None, _) => {
                format!("cairn undo {} {backups} --endpoints {}", self.scope, self.server.endpoint())
            }
        };

        let mut expected = self.state().await?;
        let of_change =
            before.keys().chain(changed.keys()).filter(|key| before.get(*key) != changed.get(*key));
        let (kept, undone): (BTreeSet<&String>, _) = of_change.partition(|key| later.contains(*key));
        for key in &undone {
            expected.remove(*key);
            expected.extend(before.get(*key).map(|value| ((*key).clone(), value.clone())));
        }
        let pasted = run(&line.replacen("cairn undo", "cairn undo --yes", 1))?;
        let found = self.state().await?;
        let wrong = BTreeSet::from_iter(
            found.keys().chain(expected.keys()).filter(|key| found.get(*key) != expected.get(*key)),
        );
        ensure!(wrong.is_empty(), "{line}\nleft {wrong:?} wrong after writes to {later:?}: {pasted:#?}");
        if pasted.code != 0 {
            pasted.fails_with("not everything was undone")?;
        }
        Ok([undone.len(), kept.len()])
    }
}

async fn paste_all(seed: u64) -> Result<[usize; 2]> {
    use Origin::{Console, DryRun, Import, Log, Refusal, Typed, Undo};
    let directory = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}/backups", directory.path().display());
    let server = Server::start(directory.path(), &[&url])?;
    let back_up = format!("cairn backup now --endpoints {}", server.endpoint());
    wait_for("the first backup", async || run(&back_up).ok()?.ok().ok()).await?;
    let random = &mut Rng(seed + 1);
    let mut counts = [0; 2];
    let mut number = 0;
    let deletion = [Change::NamespaceDeletion, Change::DefinitionDeletion][seed as usize % 2];
    for (change, backups, origins) in [
        (Change::Keys, "", &[Log, Console, DryRun, Undo, Import][..]),
        (Change::Keys, &url[..], &[Log, DryRun]),
        (deletion, "", &[Log, Console, DryRun, Refusal, Typed]),
        (deletion, &url[..], &[Log, DryRun, Refusal, Typed]),
    ] {
        for origin in origins {
            number += 1;
            let (scope, container, folder) = match change {
                Change::Keys => (format!("/app{number}/"), None, format!("/app{number}/")),
                Change::NamespaceDeletion => (
                    format!("--namespace n{number}"),
                    Some(format!("/registry/namespaces/n{number}")),
                    format!("/registry/pods/n{number}/"),
                ),
                Change::DefinitionDeletion => (
                    format!("--crd w{number}.example.com"),
                    Some(format!(
                        "/registry/apiextensions.k8s.io/customresourcedefinitions/w{number}.example.com"
                    )),
                    format!("/registry/example.com/w{number}/"),
                ),
            };
            let keys = Vec::from_iter((0..6).map(|name| format!("{folder}{name}")));
            let client = server.client().await?;
            let case = Case { server: &server, client, random, backups, scope, container, keys, revision: 0 };
            let [undone, kept] =
                case.check(*origin).await.with_context(|| format!("{change:?}, {origin:?} {backups}"))?;
            counts = [counts[0] + undone, counts[1] + kept];
        }
    }
    Ok(counts)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_printed_undo_reverses_its_change_and_keeps_later_writes() -> Result<()> {
    for seed in 0..tests::support::count("CAIRN_UNDO_SEEDS", 2) as u64 {
        let [undone, kept] = paste_all(seed).await.with_context(|| format!("seed {seed}"))?;
        ensure!(undone > 0 && kept > 0, "seed {seed} has undone {undone} keys, and kept {kept}");
    }
    Ok(())
}
