//! `log` and `undo` give the same results from backups as from a history that was never compacted.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, LeaseGrantOptions, PutOptions, Txn, TxnOp,
};
use serde_json::Value;
use tempfile::TempDir;
use tests::support::Rng;
use tests::{Server, Stopped, wait_for};

use crate::commands::{Ran, count, on_terminal, printed_after, put, run};

/// A member that writes encrypted backups.
struct Site {
    server: Server,
    /// The flags that read its backups.
    backups: String,
    directory: TempDir,
}

impl Site {
    async fn start() -> Result<Site> {
        let directory = tempfile::tempdir()?;
        let [data, backups, key] = ["data", "backups", "key"].map(|name| directory.path().join(name));
        fs::create_dir(&data)?;
        fs::write(&key, [b'k'; 32])?;
        let url = format!("--backup-url=file://{}", backups.display());
        let key = key.display();
        let server = Server::start(
            &data,
            &[&url, &format!("--backup-key-file={key}"), "--bcrypt-cost=4", "--allow-empty-start"],
        )?;
        let site = Site { server, backups: format!("{url} --key-file={key}"), directory };
        wait_for("the first full backup", async || site.cairn("backup now").ok()?.ok().ok()).await?;
        Ok(site)
    }

    fn cairn(&self, line: &str) -> Result<Ran> {
        run(&format!("cairn {line} --endpoints {}", self.server.endpoint()))
    }

    /// Compacts all history and stops, which saves the last entries. `while_down` runs before the member
    /// starts again.
    async fn forget(self, client: &mut Client, while_down: impl FnOnce(&str) -> Result<()>) -> Result<Site> {
        let revision = client.get("any", None).await?.header().context("a header")?.revision();
        // It may be compacted already.
        let _ = client.compact(revision, None).await;
        let stopped: Stopped = self.server.terminate()?.0;
        while_down(&self.backups)?;
        Ok(Site { server: stopped.start()?, ..self })
    }

    /// The files of the backups with this extension, the oldest first.
    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let all = contents(&self.directory.path().join("backups")).into_keys();
        all.filter(|path| path.extension().is_some_and(|one| one == extension)).collect()
    }
}

fn contents(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()) {
        all.extend(fs::read(&path).map_or_else(|_| contents(&path), |bytes| [(path.clone(), bytes)].into()));
    }
    all
}

#[derive(Clone, Debug)]
enum Write {
    Put(String, String, i64),
    Delete(String),
    DeletePrefix(String),
    /// If the first key has this value, the second is written. Otherwise the first is deleted.
    Swap(String, String, String),
    Grant(i64),
    Revoke(i64),
}

impl Write {
    async fn send(self, client: &mut Client) -> Result<(), etcd_client::Error> {
        match self {
            Write::Put(key, value, lease) => {
                client.put(key, value, Some(PutOptions::new().with_lease(lease))).await.map(drop)
            }
            Write::Delete(key) => client.delete(key, None).await.map(drop),
            Write::DeletePrefix(key) => {
                client.delete(key, Some(DeleteOptions::new().with_prefix())).await.map(drop)
            }
            Write::Swap(key, value, other) => {
                let txn = Txn::new().when([Compare::value(key.clone(), CompareOp::Equal, value)]);
                let both = [TxnOp::put(other, "swapped", None), TxnOp::put("/app/count", "1", None)];
                client.txn(txn.and_then(both).or_else([TxnOp::delete(key, None)])).await.map(drop)
            }
            Write::Grant(id) => {
                client.lease_grant(3_600, Some(LeaseGrantOptions::new().with_id(id))).await.map(drop)
            }
            Write::Revoke(id) => client.lease_revoke(id).await.map(drop),
        }
    }
}

/// The writes of an application, mixed with those of an API server whose namespaces are created, changed and
/// deleted.
fn history(random: &mut Rng, root: &str, is_encrypted: bool) -> Vec<Write> {
    let mut number = 0;
    // Each word writes `KEY`, marks `!KEY` for deletion, or deletes `-KEY`.
    let mut objects = |script: String| {
        let write = |word: &str| {
            number += 1;
            let key = format!("{root}{}", word.trim_start_matches(['!', '-']));
            let mark =
                if word.starts_with('!') { r#","deletionTimestamp":"2026-01-01T00:00:00Z""# } else { "" };
            let plain =
                format!(r#"{{"apiVersion":"v1","kind":"Any","metadata":{{"generation":{number}{mark}}}}}"#);
            let value = if is_encrypted { format!("k8s:enc:aescbc:v1:key:{number}") } else { plain };
            if word.starts_with('-') { Write::Delete(key) } else { Write::Put(key, value, 0) }
        };
        script.split(' ').map(write).collect::<Vec<_>>()
    };
    let mut writes =
        objects("namespaces/default serviceaccounts/default/default secrets/default/a".to_owned());
    let mut queue = VecDeque::new();
    let mut exists = [false; 2];
    for _ in 0..8 {
        let which = random.below(2) as usize;
        let script = match (exists[which], random.below(4)) {
            (false, _) => "namespaces/N serviceaccounts/N/default secrets/N/db secrets/N/db",
            (true, 0) => "secrets/N/db namespaces/N configmaps/N/new",
            (true, 1) => "pods/N/web pods/N/web !pods/N/web !pods/N/web -pods/N/web",
            (true, _) => {
                "!namespaces/N -secrets/N/db -configmaps/N/new -serviceaccounts/N/default !namespaces/N -namespaces/N"
            }
        };
        exists[which] = !script.starts_with('!');
        queue.extend(objects(script.replace('N', ["shop", "blog"][which])));
    }
    while !queue.is_empty() {
        let [folder, name, other, value, lease] = [2, 3, 3, 2, 2].map(|limit| random.below(limit));
        let key = format!("/app/{folder}/{name}");
        let value = value.to_string();
        let lease = 10 + lease as i64;
        writes.extend(match random.below(20) {
            0..=2 => Some(Write::Put(key, value, 0)),
            3 => Some(Write::Put(key, value, lease)),
            4 => Some(Write::Put(format!("/app/lock/{lease:x}"), value, lease)),
            5 => Some(Write::Delete(key)),
            6 => Some(Write::DeletePrefix(format!("/app/{folder}/"))),
            7 => Some(Write::Swap(key, value, format!("/app/1/{other}"))),
            8 => Some(Write::Grant(lease)),
            9 => Some(Write::Revoke(lease)),
            _ => queue.pop_front(),
        });
    }
    writes
}

/// A text without the flags that lead its commands to a cluster or to backups.
fn without_places(text: &str) -> String {
    let places = ["--backup-url", "--key-file", "--timeline", "--cluster", "--endpoints"];
    let previous = std::iter::once("").chain(text.split_inclusive([' ', '\n']));
    let words = text.split_inclusive([' ', '\n']).zip(previous);
    let kept =
        words.filter(|(word, previous)| !places.contains(&word.trim()) && !places.contains(&previous.trim()));
    Vec::from_iter(kept.map(|(word, _)| word.trim())).join(" ")
}

/// The entries that a `log` has printed, with what both sources know, and their commands.
fn entries(log: Ran) -> Result<(Vec<Value>, Vec<String>)> {
    let mut entries = Vec::new();
    let mut commands = Vec::new();
    for line in log.ok()?.lines() {
        let mut entry: Value = serde_json::from_str(line)?;
        ensure!(entry["time"].take() != Value::Null, "{line}");
        entry["author"] = entry["author"]["user"].clone();
        if let Some(command) = entry["undo"].as_str().map(str::to_owned) {
            entry["undo"] = without_places(&command).into();
            commands.push(command);
        }
        entries.push(entry);
    }
    Ok((entries, commands))
}

/// Checks that two commands have the same plan, and returns it.
fn same_plan(from_history: &str, from_backups: &str) -> Result<String> {
    let dry_run = |line: &str| run(&format!("{} --dry-run", line.replace(" --yes", "")));
    let expected = dry_run(from_history)?;
    let found = dry_run(from_backups)?;
    let result = |ran: &Ran| (ran.code, without_places(&ran.out));
    ensure!(result(&expected) == result(&found), "{from_backups}\n{expected:#?}\n{found:#?}");
    let choices = |ran: &Ran| {
        Vec::from_iter(
            ran.err
                .split("--to ")
                .skip(1)
                .filter_map(|rest| rest.split_whitespace().next()?.parse::<i64>().ok()),
        )
    };
    ensure!(choices(&expected) == choices(&found), "{from_backups}\n{expected:#?}\n{found:#?}");
    Ok(found.out)
}

async fn compare(seed: u64) -> Result<String> {
    let mut random = Rng(seed + 1);
    let root = ["/registry/", "/registry/blue/", "/k8s/"][seed as usize % 3];
    let is_encrypted = seed % 4 == 3;
    let directory = tempfile::tempdir()?;
    let kept = Server::start(directory.path(), &["--bcrypt-cost=4"])?;
    let site = Site::start().await?;
    let mut clients = Vec::new();
    let login = if seed % 2 == 1 { "ETCDCTL_USER=root:hidden " } else { "" };
    for server in [&kept, &site.server] {
        let mut client = server.client().await?;
        let mut options = ConnectOptions::new();
        if !login.is_empty() {
            client.user_add("root", "hidden", None).await?;
            client.user_grant_role("root", "root").await?;
            client.auth_enable().await?;
            options = options.with_user("root", "hidden");
        }
        clients.push(Client::connect([server.endpoint()], Some(options)).await?);
    }
    let endpoints = [kept.endpoint(), site.server.endpoint()].map(|one| format!("--endpoints {one}"));
    for write in history(&mut random, root, is_encrypted) {
        let mut results = Vec::new();
        for client in &mut clients {
            results.push(write.clone().send(client).await.is_ok());
        }
        ensure!(results[0] == results[1], "{write:?}");
        let revision = clients[1].get("any", None).await?.header().context("a header")?.revision();
        match random.below(12) {
            0 => drop(run(&format!("{login}cairn backup now {}", endpoints[1]))?.ok()?),
            1 | 2 => drop(clients[1].compact(revision - random.below(3) as i64, None).await),
            _ => {}
        }
    }
    let filters = [
        String::new(),
        "/app/ --deletions".to_owned(),
        "/app/0/1 --exact".to_owned(),
        format!("--limit {} --exclude /app/", 1 + random.below(20)),
        format!("--since {} --until {}", 1 + random.below(15), 16 + random.below(15)),
        format!("{} --namespace shop --deletions", root.trim_end_matches('/')),
        format!("{root} --kind secrets,pods --limit 5"),
    ];
    let mut commands = Vec::new();
    let list = |backups: &str| {
        for filter in &filters {
            let expected = entries(run(&format!("{login}cairn log {filter} -w json {}", endpoints[0]))?)?;
            let found = entries(run(&format!("cairn log {filter} -w json {backups} {}", endpoints[1]))?)?;
            ensure!(found.0 == expected.0, "{filter}: {:#?} instead of {:#?}", found.0, expected.0);
            commands.extend(expected.1.into_iter().zip(found.1).filter(|_| filter.is_empty()));
        }
        Ok(())
    };
    let site = site.forget(&mut clients[1], list).await?;
    for name in ["shop", "blog"] {
        let undo = format!("cairn undo {root} --namespace {name}");
        commands
            .push((format!("{undo} {}", endpoints[0]), format!("{undo} {} {}", site.backups, endpoints[1])));
    }
    let plans =
        commands.iter().map(|(one, other)| same_plan(&format!("{login}{one}"), &format!("{login}{other}")));
    plans.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_histories_give_the_same_list_and_the_same_plans_from_backups() -> Result<()> {
    let mut plans = String::new();
    for seed in 0..tests::support::count("CAIRN_UNDO_SEEDS", 4) as u64 {
        plans += &compare(seed).await.with_context(|| format!("seed {seed}"))?;
    }
    for reached in [
        "put back ",
        "change ",
        "delete ",
        "written later",
        "already undone",
        "before its deletion began",
        "--namespace",
    ] {
        ensure!(plans.contains(reached), "no plan has {reached:?}");
    }
    Ok(())
}

fn object(metadata: &str) -> String {
    format!(r#"{{"apiVersion":"v1","kind":"Any","metadata":{{{metadata}}}}}"#)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_deletion_is_found_and_undone_alone() -> Result<()> {
    let site = Site::start().await?;
    let client = &mut site.server.client().await?;
    site.cairn("tenant set blue --prefix /blue/ --quota 1MiB")?.ok()?;
    for key in ["namespaces/default", "namespaces/shop", "secrets/shop/db"] {
        put(client, format!("/blue/{key}"), &object("")).await?;
    }
    put(client, "/blue/namespaces/shop", &object(r#""deletionTimestamp":"2026-01-01T00:00:00Z""#)).await?;
    for key in ["a", "b", "c"] {
        put(client, format!("/app/{key}"), "old").await?;
    }
    client.delete("/blue/secrets/shop/db", None).await?;
    client.delete("/blue/namespaces/shop", None).await?;
    client.delete("/app/", Some(DeleteOptions::new().with_prefix())).await?;
    for key in ["b", "c", "newer"] {
        put(client, format!("/app/{key}"), "new").await?;
    }
    client.delete("/app/c", None).await?;
    let lease = client.lease_grant(1, None).await?.id();
    client.put("session", "v", Some(PutOptions::new().with_lease(lease))).await?;
    let watcher = client.clone();
    wait_for("the expiry", async || (count(&mut watcher.clone(), "session").await.ok()? == 0).then_some(()))
        .await?;

    let folder = site.directory.path().join("backups");
    let temporary = tempfile::tempdir()?;
    let mut log = String::new();
    let search = |backups: &str| {
        let before = contents(&folder);
        let touched = temporary.path().metadata()?.modified()?;
        let cairn = format!("TMPDIR={} TERM=xterm cairn log", temporary.path().display());
        log = run(&format!("{cairn} --deletions --since 1h --until now {backups}"))?.ok()?;
        let shown =
            on_terminal(&format!("{cairn} --tenant blue --namespace shop --limit 1 {backups}"), "")?.ok()?;
        ensure!(
            shown.contains("applying: ") && shown.contains("cairn undo /blue/ --namespace shop --to "),
            "{shown}"
        );
        // No file has had a name there, so no signal can leave one behind.
        ensure!(temporary.path().metadata()?.modified()? == touched && contents(&folder) == before);
        run(&format!("TMPDIR=/nonexistent cairn log {backups}"))?.fails_with("set TMPDIR")?;
        let without_key = run(&format!("cairn log --backup-url file://{}", folder.display()))?;
        without_key.fails_with("the backups need their key in --key-file")
    };
    let site = site.forget(client, search).await?;
    let client = &mut site.server.client().await?;
    ensure!(log.contains(&format!("lease {lease:016x} expired and deleted session")), "{log}");

    let undo =
        printed_after(log.split_once("deleted 3 keys under /app/").context("the deletion")?.1, "undo: ")?;
    let undone = run(&format!("ETCDCTL_ENDPOINTS={} {undo}", site.server.endpoint()))?;
    undone.fails_with("2 keys were written after revision")?;
    assert_eq!(site.cairn("get /app/ --prefix")?.ok()?, "/app/a\nold\n/app/b\nnew\n/app/newer\nnew\n");
    run(&printed_after(&undone.out, "To undo this undo: ")?)?.ok()?;
    assert_eq!(count(client, "/app/").await?, 2);

    let alone = format!("undo /blue/namespaces/shop --tenant blue --exact --to 4 --yes {}", site.backups);
    site.cairn(&alone)?.fails_with("Kubernetes may be unable to use 1 object")?;
    let namespace = format!("undo --tenant blue --namespace shop --yes {}", site.backups);
    let undone = site.cairn(&namespace)?;
    ensure!(!undone.err.contains("No stored object") && undone.ok()?.contains("2 put back"));
    ensure!(site.cairn(&namespace)?.ok()?.contains("2 keys were already undone"));
    site.cairn(&namespace.replace("shop", "shpo"))?.fails_with("Check the name")?;
    // The backups do not have this deletion yet.
    client.delete("/blue/namespaces/shop", None).await?;
    let plan = site.cairn(&namespace.replace("--yes", "--dry-run"))?.ok()?;
    let write = printed_after(&plan, "To write it: ")?;
    ensure!(run(&write.replace("--yes", "--dry-run"))?.ok()?.contains("1 would be put back"));
    // The printed command outlasts a compaction.
    put(client, "later", "v").await?;
    let _site = site.forget(client, |_| Ok(())).await?;
    ensure!(run(&write)?.ok()?.contains("1 put back"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_period_without_changes_in_the_backups_is_named() -> Result<()> {
    let site = Site::start().await?;
    let client = &mut site.server.client().await?;
    // One increment each for the revisions 2 and 3, 4 and 5, and 6 and 7.
    for key in ["a", "b", "c"] {
        put(client, key, "v").await?;
        client.delete(key, None).await?;
        site.cairn("backup now")?.ok()?;
    }
    let site = site.forget(client, |_| Ok(())).await?;
    let log = |flags: &str| site.cairn(&format!("log {flags} {}", site.backups));
    let revisions =
        |ran: &Ran| Vec::from_iter(ran.out.split(" revision ").skip(1).map(|rest| &rest[..1])).concat();
    let whole = log("")?;
    ensure!(revisions(&whole) == "765432" && whole.code == 0, "{whole:?}");

    let increment = site.files("log").into_iter().nth(1).context("three increments")?;
    let mut bytes = fs::read(&increment)?;
    *bytes.last_mut().context("a byte")? ^= 1;
    fs::write(&increment, bytes)?;
    for cause in ["is damaged", "is missing"] {
        let ran = log("")?;
        ensure!(revisions(&ran) == "7632", "{ran:?}");
        ran.fails_with("the backups lack the changes of revisions 4 to 5")?;
        ran.fails_with(cause)?;
        log("--until 4")?.fails_with(cause)?;
        assert_eq!(revisions(&log("--since 5")?), "76");
        log("--since 5")?.ok()?;
        let _ = fs::remove_file(&increment);
    }
    // Retention deletes the manifest too, which is named after its full backup and its last entry.
    let field = |path: &Path, at| path.file_name()?.to_str()?.split('-').nth(at).map(str::to_owned);
    let manifests = site.files("json");
    let last = field(&increment, 1);
    let own = manifests.iter().find(|path| field(path, 2) == last).and_then(|path| field(path, 1));
    manifests.iter().filter(|path| field(path, 1) == own).try_for_each(fs::remove_file)?;
    let ran = log("")?;
    ensure!(revisions(&ran) == "7632" && ran.code == 0 && ran.err.contains("revisions 4 to 5"), "{ran:?}");
    log("--since 3")?.fails_with("only full backups of that period")?;
    let undo = printed_after(whole.out.split_once(" deleted a").context("the deletion")?.1, "undo: ")?;
    run(&undo)?.fails_with("add --force")?;
    ensure!(run(&format!("{undo} --force"))?.ok()?.contains("1 put back"));

    let url = site.backups.split(' ').next().context("the URL")?;
    run(&format!("cairn backup prune --keep 1 {url}"))?.ok()?;
    log("--since 2")?.fails_with("the backups begin with")?;

    log("--until 99")?.fails_with("the backups end with revision 7")?;

    // The member stops, so that no backup follows.
    site.server.terminate()?;
    let after_the_end =
        async || run(&format!("cairn log --since 1s {}", site.backups)).ok().filter(|ran| ran.code != 0);
    wait_for("a time after the backups", after_the_end).await?.fails_with("the backups end before that")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_before_a_full_backup_does_not_change_a_later_state() -> Result<()> {
    let site = Site::start().await?;
    let client = &mut site.server.client().await?;
    put(client, "/registry/secrets/shop/db", "old").await?;
    put(client, "/registry/pods/shop/p", &object("")).await?;
    // The search goes back for the version before this one.
    put(client, "/registry/pods/shop/p", &object(r#""deletionTimestamp":"2026-01-01T00:00:00Z""#)).await?;
    let site = site.forget(client, |_| Ok(())).await?;
    wait_for("a second full backup", async || site.cairn("backup now").ok()?.ok().ok()).await?;
    let increment = site.files("log").pop().context("an increment")?;
    let client = &mut site.server.client().await?;
    put(client, "/registry/secrets/shop/db", "wanted").await?;
    client.delete("/registry/", Some(DeleteOptions::new().with_prefix())).await?;
    let site = site.forget(client, |_| Ok(())).await?;
    let mut bytes = fs::read(&increment)?;
    *bytes.last_mut().context("a byte")? ^= 1;
    fs::write(&increment, bytes)?;
    let undone = site.cairn(&format!("undo /registry/ --to 5 --yes {}", site.backups))?;
    ensure!(undone.err.contains("is damaged"), "{undone:?}");
    assert_eq!(site.cairn("get /registry/secrets/shop/db --print-value-only")?.ok()?, "wanted\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_changes_of_another_timeline_are_offered_and_not_undone_in_this_one() -> Result<()> {
    let site = Site::start().await?;
    let client = &mut site.server.client().await?;
    for key in ["other", "/app/a"] {
        put(client, key, "v").await?;
    }
    client.delete("/app/a", None).await?;
    let data = site.directory.path().join("data");
    let wipe = |_: &str| Ok(fs::remove_dir_all(&data).and_then(|()| fs::create_dir(&data))?);
    let site = site.forget(client, wipe).await?;
    wait_for("a new timeline", async || site.cairn("backup now").ok()?.ok().ok()).await?;
    let client = &mut site.server.client().await?;
    for _ in 0..4 {
        put(client, "/app/a", "another history").await?;
    }
    let site = site.forget(client, |_| Ok(())).await?;
    let latest = site.cairn(&format!("log --deletions {}", site.backups))?;
    let timeline = printed_after(&latest.err, "add --timeline ")?;
    assert_eq!(latest.ok()?, "");
    let earlier = site.cairn(&format!("log --deletions --timeline {timeline} {}", site.backups))?.ok()?;
    run(&printed_after(&earlier, "undo: ")?)?.fails_with("no such change")?;
    let own = site.cairn(&format!("log --limit 1 {}", site.backups))?.ok()?;
    // The value was the same before.
    ensure!(run(&printed_after(&own, "undo: ")?)?.ok()?.contains("Nothing to undo"));
    Ok(())
}
