//! The daily commands for keys: `put`, `del`, `watch`, `ls`, `export` and `import`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::{Result, ensure};
use etcd_client::{Client, GetOptions, Permission, PutOptions};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::Distance;
use tests::support::get;
use tests::{Cluster, Links, Plan, Port, Server};

use crate::commands::{Ran, count, on_terminal, printed_after, put, run, type_and_wait, until_question};

/// A server, and a folder in which commands run.
struct Desk {
    server: Server,
    folder: TempDir,
}

impl Desk {
    fn new(flags: &[&str]) -> Result<Desk> {
        let folder = tempfile::tempdir()?;
        Ok(Desk { server: Server::start_alone(&folder.path().join("data"), flags)?, folder })
    }

    fn line(&self, command: &str) -> String {
        let flags = format!("--endpoints {} --command-timeout 1m --dial-timeout 1m", self.server.endpoint());
        format!("cd {}; cairn {flags} {command}", self.folder.path().display())
    }

    fn run(&self, command: &str) -> Result<Ran> {
        run(&self.line(command))
    }

    fn ok(&self, command: &str) -> Result<String> {
        self.run(command)?.ok()
    }

    /// Runs the command that `text` has after `label`.
    fn paste(&self, text: &str, label: &str) -> Result<String> {
        run(&format!("cd {}; {}", self.folder.path().display(), printed_after(text, label)?))?.ok()
    }

    /// Writes the file `f`, whose first key is on line 2.
    fn file(&self, keys: &[impl AsRef<str>], value: &str) -> Result<()> {
        let lines = keys.iter().map(|key| json!({ "key": key.as_ref(), "value": value }).to_string());
        let text = format!("{{\"keys\": [\n{}\n]}}", Vec::from_iter(lines).join(",\n"));
        Ok(fs::write(self.folder.path().join("f"), text)?)
    }

    fn range_requests(&self) -> Result<usize> {
        let page = get(self.server.client_port(), "/metrics")?.body;
        let line = printed_after(&page, "grpc_server_started_total{grpc_method=\"Range\",")?;
        Ok(printed_after(&line, "} ")?.parse()?)
    }

    /// The RPCs of all kinds so far.
    fn requests(&self) -> Result<usize> {
        let page = get(self.server.client_port(), "/metrics")?.body;
        let lines = page.lines().filter(|line| line.starts_with("grpc_server_started_total{"));
        lines.map(|line| Ok(printed_after(line, "} ")?.parse::<usize>()?)).sum()
    }
}

/// The keys without their prefix, and their values.
async fn contents(client: &mut Client, prefix: &str) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let found = client.get(prefix, Some(GetOptions::new().with_prefix())).await?;
    Ok(found.kvs().iter().map(|pair| (pair.key()[prefix.len()..].to_vec(), pair.value().to_vec())).collect())
}

async fn lease_of(client: &mut Client, key: &str) -> Result<i64> {
    Ok(client.get(key, None).await?.kvs()[0].lease())
}

/// Uses every command as a user who may write `/app/` and read `/shared/`. Returns the output of an import.
async fn work_without_root(desk: &Desk) -> Result<String> {
    let client = &mut desk.server.client().await?;
    for user in ["root", "ann"] {
        client.user_add(user, "secret", None).await?;
        client.role_add(user).await?;
        client.user_grant_role(user, user).await?;
    }
    client.role_grant_permission("ann", Permission::read_write("/app/").with_prefix()).await?;
    client.role_grant_permission("ann", Permission::read("/shared/").with_prefix()).await?;
    client.auth_enable().await?;
    let ann = |command: &str| desk.run(&format!("--user ann:secret {command}"));
    assert_eq!(ann("put /app/a/x 1")?.ok()?, "OK\n");
    ann("put /app/b 2 --ttl 1h")?.ok()?;
    assert_eq!(ann("watch /app/b --rev 1 -- false")?.out, "PUT\n/app/b\n2\n");
    assert_eq!(ann("ls /app")?.ok()?, "/app/a/\n/app/b\n");
    let long: Value = serde_json::from_str(&ann("ls -l /app/b -w json")?.ok()?)?;
    ensure!(long["ttl"].as_i64().is_some_and(|ttl| (1..=3600).contains(&ttl)), "{long}");
    ann("ls /")?.fails_with("may not read all keys")?;
    ann("export /app/ > all")?.ok()?;
    assert_eq!(ann("del /app/ --prefix")?.ok()?, "2\n");

    desk.file(&["/app/a-long-name", "/shared/a"], "1")?;
    ann("import f --dry-run")?.ok()?;
    ann("import f --yes --max-txn-ops 2")?
        .fails_with("line 3: /shared/a is a key that this user has no permission to write")?;
    let imported = ann("import - --yes --ttl 1h < all")?.ok()?;
    assert_eq!(ann("get /app/ --prefix")?.ok()?, "/app/a/x\n1\n/app/b\n2\n");
    Ok(imported)
}

/// Imports 1,000 keys, of which one is written during the question. Returns the output.
async fn import_many(desk: &Desk) -> Result<String> {
    let client = &mut desk.server.client().await?;
    desk.file(&Vec::from_iter((1_000..2_000).map(|n| format!("/many/{n}"))), "file")?;
    let asking = until_question(&desk.line("import f"))?;
    let before = put(client, "/many/1777", "other").await?;
    let ran = type_and_wait(asking, "y\n")?;
    ensure!(ran.out.contains("/many/1777  (changed after") && ran.out.contains("999 created"), "{ran:?}");
    let found = client.get("/many/", Some(GetOptions::new().with_prefix())).await?;
    let imported = found.kvs().iter().filter(|pair| pair.value() == b"file");
    let mut revisions = Vec::from_iter(imported.map(|pair| pair.mod_revision() - before));
    assert_eq!(revisions.len(), 999);
    revisions.dedup();
    assert_eq!(revisions, [1, 2, 3, 4]);
    Ok(ran.out)
}

#[tokio::test]
async fn many_keys_are_imported_in_order_and_undone_in_few_round_trips() -> Result<()> {
    let desk = Desk::new(&[])?;
    let undo = printed_after(&import_many(&desk).await?, "To undo it: ")?;
    let reads = desk.range_requests()?;
    run(&format!("{} --yes", undo.trim()))?.ok()?;
    assert_eq!(desk.range_requests()? - reads, 1, "a write returns the current revision");
    assert_eq!(count(&mut desk.server.client().await?, "/many/").await?, 1);
    Ok(())
}

/// Only root can read the rate.
#[test]
fn an_import_shares_the_write_rate_with_the_clients_of_its_tenant() -> Result<()> {
    for user in ["root", "ann"] {
        let desk = Desk::new(&["--bcrypt-cost=4"])?;
        desk.ok("tenant set slow --prefix /slow/ --quota 50MiB --write-rate 100KiB")?;
        let grant = "role grant-permission r readwrite /slow/ --prefix";
        for command in
            ["user add root:x", "user add ann:x", "role add r", grant, "user grant-role ann r", "auth enable"]
        {
            desk.ok(&format!("ctl {command}"))?;
        }
        desk.file(&Vec::from_iter((0..320).map(|n| format!("/slow/{n}"))), &"v".repeat(5_000))?;
        let line = desk.line(&format!("--user {user}:x import f --yes"));
        let import = std::thread::spawn(move || run(&line)?.ok());
        let put = || desk.ok(&format!("--user ann:x put /slow/state {}", "s".repeat(2_500)));
        while !import.is_finished() {
            put()?;
        }
        put()?;
        ensure!(import.join().unwrap()?.contains("320 created"));
    }
    Ok(())
}

#[tokio::test]
async fn the_permissions_for_the_keys_are_enough() -> Result<()> {
    let desk = Desk::new(&["--bcrypt-cost=4"])?;
    let imported = work_without_root(&desk).await?;
    desk.paste(&imported.replace("--user=ann", "--user=root:secret --yes"), "with the role root: ")?;
    assert_eq!(desk.ok("ls --user root:secret")?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_and_get_check_each_endpoint_with_one_call_that_is_not_refused() -> Result<()> {
    let cluster = Cluster::start(Plan::of(3).flags(&["--bcrypt-cost=4"])).await?;
    let endpoints = [0, 1, 2].map(|at| cluster.endpoint(at));
    let flags = format!("--endpoints {} --command-timeout 1m --dial-timeout 1m", endpoints.join(","));
    let cairn = |line: &str| run(&format!("cairn {line} {flags}"))?.ok();
    // By endpoint, method and code.
    let handled = || {
        let mut counts = BTreeMap::new();
        for (at, endpoint) in endpoints.iter().enumerate() {
            let page = get(endpoint.rsplit(':').next().unwrap_or_default().parse()?, "/metrics")?.body;
            for line in page.lines().filter(|line| line.starts_with("grpc_server_handled_total{")) {
                let labels = Vec::from_iter(line.split('"'));
                let count: u64 = printed_after(line, "} ")?.parse()?;
                counts.insert((at, labels[3].to_owned(), labels[1].to_owned()), count);
            }
        }
        anyhow::Ok(counts)
    };
    for line in ["user add root:secret", "user grant-role root root", "user add ann:secret", "role add shop"]
    {
        cairn(line)?;
    }
    cairn("role grant-permission shop readwrite /shop/ --prefix")?;
    cairn("user grant-role ann shop")?;
    for login in ["", "--user root:secret", "--user ann:secret"] {
        if login.contains("root") {
            cairn("auth enable")?;
        }
        for (line, method) in [("put /shop/a 1", "Put"), ("get /shop/a", "Range")] {
            let before = handled()?;
            cairn(&format!("{line} {login}"))?;
            let mut sent = 0;
            for (call, count) in handled()? {
                let count = count - before.get(&call).unwrap_or(&0);
                // A slow endpoint is left behind, and its call is canceled.
                let is_expected = ["Status", "Authenticate", method].contains(&&call.1[..])
                    && ["OK", "Canceled"].contains(&&call.2[..]);
                ensure!(count <= u64::from(is_expected), "{line} {login}: {count} of {call:?}");
                sent += if call.1 == method { count } else { 0 };
            }
            assert_eq!(sent, 1, "{line} {login}");
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_commands_work_against_etcd() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::start_etcd(&folder.path().join("data"), &["--bcrypt-cost=4"])?;
    let desk = Desk { server, folder };
    import_many(&desk).await?;
    desk.ok("ctl del /many/ --prefix")?;
    ensure!(work_without_root(&desk).await?.contains("runs etcd, which does not support `cairn undo`"));
    Ok(())
}

#[tokio::test]
async fn a_put_that_is_refused_leaves_no_key_and_no_lease() -> Result<()> {
    let desk = Desk::new(&[])?;
    for (command, why) in [
        ("put a b --ttl ''", "--ttl needs"),
        ("put a b --ttl 0", "--ttl needs"),
        ("put a b --ttl 5m --lease 7", "cannot be combined"),
        ("put a two words", "quote a value"),
        ("put a --ignore-value --ttl 5m", "key not found"),
        ("put a b --cluster 1", "is for cluster 1"),
        ("migrate finish --cluster 1", "is for cluster 1"),
    ] {
        desk.run(command)?.fails_with(why)?;
    }
    let client = &mut desk.server.client().await?;
    ensure!(count(client, "a").await? == 0 && client.leases().await?.leases().is_empty());
    desk.ok("put a 'two words' --ttl 300")?;
    let lease = lease_of(client, "a").await?;
    assert_eq!(client.lease_time_to_live(lease, None).await?.granted_ttl(), 300);
    Ok(())
}

#[tokio::test]
async fn ls_shows_one_level_and_does_not_read_the_keys_below() -> Result<()> {
    let desk = Desk::new(&[])?;
    let mut keys = Vec::from_iter((0..600).map(|n| format!("/big/{}/{n}", n % 2)));
    // Folders of every length around that of a page, each between its closest neighbours.
    let mut expected = BTreeSet::new();
    for n in 1..20 {
        keys.extend((0..n).map(|below| format!("/mix/{n}x/{below}")));
        let level = ["", ".", "/", "0"].map(|end| format!("/mix/{n}x{end}"));
        keys.extend(level.clone());
        expected.extend(level);
    }
    desk.file(&keys, "")?;
    desk.ok("import f --yes")?;
    assert_eq!(Vec::from_iter(desk.ok("ls /mix/")?.lines()), Vec::from_iter(expected));
    let before = desk.range_requests()?;
    assert_eq!(desk.ok("ls /big")?, "/big/0/\n/big/1/\n");
    assert_eq!(desk.range_requests()? - before, 3);

    let client = &mut desk.server.client().await?;
    let secret = r#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"s"},"data":{"a":"aHVzaA=="}}"#;
    put(client, "a:b", "x\n\x1b").await?;
    put(client, "a:c", secret).await?;
    assert_eq!(desk.ok("ls")?, "/big/\n/mix/\na:b\na:c\n");
    let long = "NAME  SIZE  TTL  VALUE\na:b    3 B    -  x\\n\\x1b\na:c   83 B    -  (Kubernetes object)\n";
    assert_eq!(desk.ok("ls -l a --separator :")?, long);
    Ok(())
}

#[tokio::test]
async fn the_requests_for_the_same_keys_do_not_grow_with_their_folders() -> Result<()> {
    const KEYS: usize = 4_000;
    let desk = Desk::new(&[])?;
    let mut first = None;
    for folders in [1, 40, 200, KEYS] {
        let prefix = format!("/{folders:04}/");
        desk.file(&Vec::from_iter((0..KEYS).map(|n| format!("{prefix}{:04}/{n:04}", n % folders))), "")?;
        let revision = put(&mut desk.server.client().await?, "other", "").await?;
        let mut counts = Vec::new();
        for command in [
            "import f --yes".to_owned(),
            format!("export {prefix}"),
            format!("diff {prefix} --from {revision}"),
            format!("undo {prefix} --to {revision} --dry-run"),
        ] {
            let before = desk.requests()?;
            desk.ok(&command)?;
            counts.push(desk.requests()? - before);
        }
        // The size of a write depends on how long the last one took.
        ensure!(counts.remove(0) < 2 * KEYS / 127 + 20, "import of {folders} folders");
        assert_eq!(first.get_or_insert(counts.clone()), &counts, "{folders} folders");
        for command in ["ls", "ls -l"] {
            let before = desk.range_requests()?;
            let listed = desk.ok(&format!("{command} {prefix}"))?;
            assert_eq!(listed.lines().filter(|line| line.starts_with(&prefix)).count(), folders);
            // Pages double from 16 keys.
            let requests = desk.range_requests()? - before;
            ensure!(requests <= 9, "`{command}` needs {requests} requests for {folders} folders");
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_export_is_imported_elsewhere_and_undone() -> Result<()> {
    let desk = Desk::new(&["--max-txn-ops=8"])?;
    let client = &mut desk.server.client().await?;
    for byte in (0..=255).step_by(15) {
        client.put([b'/', b'a', b'/', byte], vec![byte; usize::from(byte)], None).await?;
    }
    let revision = put(client, "/b/x", "old").await?;
    let before = contents(client, "/").await?;
    desk.ok("export /a/ > own")?;
    desk.ok("ctl get /a/ --prefix -w json > etcdctl")?;
    for file in ["own", "etcdctl --from-prefix /a/"] {
        let plan = desk.ok(&format!("import {file} --to-prefix /b/ --dry-run"))?;
        ensure!(
            plan.contains("change     /b/x\n17 would be created, 1 would be changed, 0 unchanged."),
            "{plan}"
        );
        assert_eq!(contents(client, "/").await?, before);
        ensure!(plan.ends_with("\nNothing was written.\n"), "{plan}");
        let done = desk.paste(&plan, "To write it: ")?;
        assert_eq!(contents(client, "/b/").await?, contents(client, "/a/").await?);
        assert_eq!(desk.paste(&plan, "To write it: ")?, "0 created, 0 changed, 18 unchanged.\n");
        desk.paste(&done, "To undo it: ")?;
        assert_eq!(contents(client, "/").await?, before);
    }
    ensure!(!desk.ok("import own --dry-run 2>&1")?.contains("after the export"));
    put(client, "/a/x", "a colleague's").await?;
    ensure!(desk.ok("import own --dry-run 2>&1")?.contains("1 key that changed after the export"));
    desk.ok("del /a/ --prefix")?;
    let own = fs::read_to_string(desk.folder.path().join("own"))?;
    assert_eq!(desk.ok(&format!("export /a/ --at {revision}"))?, own);
    Ok(())
}

/// Helm's secrets are such a folder.
#[tokio::test]
async fn a_long_list_reads_no_values_in_a_late_folder_and_shows_the_keys_after_it() -> Result<()> {
    let desk = Desk::new(&[])?;
    let small = (0..6).flat_map(|folder| (0..1 + (16 << folder)).map(move |n| format!("/r/{folder}/{n}")));
    desk.file(&Vec::from_iter(small.chain(["/r/m", "/r/n/x", "/r/o"].map(String::from))), "shown")?;
    desk.ok("import f --yes")?;
    desk.file(&Vec::from_iter((0..200).map(|n| format!("/r/large/{n}"))), &"v".repeat(10_000))?;
    desk.ok("import f --yes")?;
    let sent = || -> Result<f64> {
        let page = get(desk.server.client_port(), "/metrics")?.body;
        let line =
            page.lines().find_map(|line| line.strip_prefix("etcd_network_client_grpc_sent_bytes_total "));
        Ok(line.unwrap_or_default().parse()?)
    };
    let before = sent()?;
    let listed = desk.ok("ls -l /r/")?;
    let bytes = sent()? - before;
    // The folder has 2 MB, and the metric also counts its own page.
    ensure!(bytes < 1_000_000.0, "{bytes} bytes");
    let rows = Vec::from_iter(listed.lines().filter(|line| line.starts_with("/r/")));
    let shown = rows.iter().filter(|row| row.contains("shown")).count();
    assert_eq!((rows.len(), shown), (10, 2), "{listed}");
    Ok(())
}

#[tokio::test]
async fn an_export_has_one_revision_although_keys_change_meanwhile() -> Result<()> {
    let desk = Desk::new(&[])?;
    desk.file(&Vec::from_iter((10..30).map(|n| format!("/{n}"))), &"v".repeat(10_000))?;
    desk.ok("import f --yes")?;
    // The first page does not fit into the pipe, and the second is read after the deletion.
    let delete = desk.line("del /29").replacen("cairn ", "\"$CAIRN\" ", 1);
    let export = desk.ok(&format!("export / | {{ read -r; {delete}; cat; }}"))?;
    ensure!(export.starts_with("1\n") && export.contains("\"/29\""));
    assert_eq!(desk.ok("export / --max-recv-bytes 30000")?.matches("\"key\"").count(), 19);
    Ok(())
}

/// The pages grow to 128 keys before the large values begin, and so many of those take five seconds.
#[test]
fn an_export_over_a_slow_link_survives_large_values_after_small_ones() -> Result<()> {
    let desk = Desk::new(&[])?;
    for (folder, keys, length) in [("a", 112, 1), ("b", 128, 50_000)] {
        desk.file(&Vec::from_iter((0..keys).map(|n| format!("/{folder}/{n}"))), &"v".repeat(length))?;
        desk.ok("import f --yes")?;
    }
    let links = Links::over(Distance { bits_per_second: Some(10_000_000), ..Distance::default() })?;
    let front = Port::reserve()?;
    desk.server.add_front(&links, &front)?;
    let export = run(&format!("cairn export / --endpoints {} --command-timeout 3s", front.url()))?.ok()?;
    assert_eq!(export.matches("\"key\"").count(), 240);
    Ok(())
}

#[tokio::test]
async fn an_import_counts_a_key_with_another_lease_as_changed() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    let lease = client.lease_grant(600, None).await?.id();
    client.put("/a/web", "up", Some(PutOptions::new().with_lease(lease))).await?;
    desk.ok("export /a/ > leased")?;
    desk.file(&["/a/web"], "up")?;
    let refused = desk.run("import f --yes")?;
    refused.fails_with("live lease")?;
    ensure!(refused.out.contains("0 unchanged"), "{refused:?}");
    desk.run("import f --yes --without-lease")?.fails_with("live lease")?;
    let kept = desk.run("import f --yes --include-leased")?;
    ensure!(kept.code == 0 && kept.err.contains("will expire"), "{kept:?}");
    assert_eq!(lease_of(client, "/a/web").await?, lease);
    let freed = desk.ok("import f --yes --include-leased --without-lease")?;
    ensure!(freed.contains("1 changed") && freed.contains("--include-leased"), "{freed}");
    assert_eq!(lease_of(client, "/a/web").await?, 0);

    ensure!(desk.ok("import leased --yes --without-lease")?.contains("1 unchanged"));
    ensure!(desk.ok("import leased --yes --ttl 10m")?.contains("1 changed"));
    ensure!(lease_of(client, "/a/web").await? != 0);
    ensure!(desk.ok("import leased --yes --ttl 10m")?.contains("1 unchanged"));
    Ok(())
}

#[tokio::test]
async fn an_import_drops_leases_only_on_request() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    let lease = client.lease_grant(600, None).await?.id();
    for key in ["/a/web".to_owned(), format!("/a/lock/{lease:x}")] {
        client.put(key, "up", Some(PutOptions::new().with_lease(lease))).await?;
    }
    desk.ok("export /a/ > f")?;
    desk.ok("import f --yes")?;
    desk.run("import f --yes --to-prefix /b/")?.fails_with("1 key had a lease")?;
    assert_eq!(count(client, "/b/").await?, 0);
    desk.ok("import f --yes --to-prefix /b/ --ttl 10m")?;
    ensure!(![0, lease].contains(&lease_of(client, "/b/web").await?));
    desk.ok("import f --yes --to-prefix /c/ --without-lease")?;
    assert_eq!((lease_of(client, "/c/web").await?, count(client, "/c/").await?), (0, 1));
    desk.file(&["/a/web"], "down")?;
    desk.run("import f --yes")?.fails_with("live lease")?;
    ensure!(desk.ok("import f --yes --include-leased")?.contains("1 changed"));
    assert_eq!(lease_of(client, "/a/web").await?, lease);
    Ok(())
}

#[tokio::test]
async fn a_file_that_cannot_be_imported_changes_nothing() -> Result<()> {
    let desk = Desk::new(&["--max-request-bytes=21000", "--quota-backend-bytes=8000000"])?;
    let client = &mut desk.server.client().await?;
    put(client, "/a", "old").await?;
    desk.ok("tenant set t --prefix /t/ --quota 10KiB")?;
    for (last, flags, why) in [
        ("", "", "f, line 3: this entry has no key"),
        ("/a", "", "line 3: duplicate key: this key is also on line 2"),
        ("b", "--from-prefix / --to-prefix /c/", "line 3: b does not begin with /"),
        ("/b", "--to-prefix ''", "must not be empty"),
        (&"k".repeat(400), "", "too large for --max-request-bytes"),
        ("/t/a", "", "tenant t would grow to"),
    ] {
        desk.file(&["/a", last], &"v".repeat(20_000))?;
        desk.run(&format!("import f --yes --max-txn-ops 2 {flags}"))?.fails_with(why)?;
    }
    desk.file(&Vec::from_iter((0..400).map(|n| format!("/{n}"))), &"v".repeat(20_000))?;
    desk.run("import f --yes")?.fails_with("of the database quota is free")?;
    desk.ok("ctl get /a --keys-only -w json > names")?;
    desk.run("import names --yes")?.fails_with("add --empty-values")?;
    assert_eq!(contents(client, "/").await?, [(b"a".to_vec(), b"old".to_vec())]);
    desk.run("import names --yes --to-prefix /t")?.fails_with("--keys-only")?;
    ensure!(desk.ok("import names --yes --to-prefix /t --empty-values")?.contains("1 created"));
    desk.file(&["/a", "/b"], &"v".repeat(20_800))?;
    desk.ok("import f --yes").map(drop)
}

#[tokio::test]
async fn import_separates_a_new_prefix_from_the_names_below_the_old_one() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    put(client, "/prod/mode", "fast").await?;
    desk.ok("export /prod/ > f")?;
    for (prefix, key) in [("/a", "/a/mode"), ("/b/", "/b/mode"), ("/ü", "/ü/mode"), ("c:", "c:mode")] {
        desk.ok(&format!("import f --yes --to-prefix {prefix}"))?;
        assert_eq!(count(client, key).await?, 1, "{prefix}");
    }
    for (old, flags, new) in [
        ("/prod/mode", "--from-prefix /prod --to-prefix /d/", "/d/mode"),
        ("/prod/mode", "--from-prefix /prod --to-prefix /e", "/e/mode"),
        ("/prod/mode", "--to-prefix /f", "/f/prod/mode"),
        ("/prod/mode", "--to-prefix /j/", "/j/prod/mode"),
        ("prod:mode", "--from-prefix prod: --to-prefix g", "g:mode"),
        ("prod/mode", "--to-prefix /h", "/h/prod/mode"),
        ("prod-1", "--from-prefix prod --to-prefix i", "i-1"),
    ] {
        desk.file(&[old], "fast")?;
        desk.ok(&format!("import f --yes {flags}"))?;
        assert_eq!(count(client, new).await?, 1, "{flags}");
    }
    desk.file(&["/registry/a", "plain"], "fast")?;
    desk.ok("import f --yes --to-prefix /k")?;
    assert_eq!([count(client, "/k/registry/a").await?, count(client, "/k/plain").await?], [1, 1]);
    desk.file(&["/prod/a", "/production/b"], "fast")?;
    desk.ok("import f --yes --from-prefix /prod --to-prefix /m/")?;
    assert_eq!(count(client, "/m/a").await?, 1);
    desk.file(&["prod:a", "prod:/a"], "fast")?;
    desk.run("import f --yes --from-prefix prod: --to-prefix /n/")?.fails_with("the same name")?;
    desk.file(&["/a", "a"], "fast")?;
    desk.run("import f --yes --to-prefix /l")?.fails_with("the same name")
}

#[tokio::test]
async fn import_and_undo_fail_if_a_requested_key_stays_unwritten() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    let lease = client.lease_grant(3600, None).await?.id();
    desk.file(&["/a"], "good")?;
    let good = put(client, "/a", "good").await?;
    for (value, lease, codes) in [("good", 0, [0, 0]), ("bad", 0, [1, 0]), ("bad", lease, [1, 1])] {
        for command in ["import f".to_owned(), format!("undo /a --to {good}")] {
            client.put("/a", value, Some(PutOptions::new().with_lease(lease))).await?;
            for (flags, code) in
                [("--dry-run", 0), ("", codes[0]), ("-w json", codes[0]), ("--yes", codes[1])]
            {
                assert_eq!(desk.ok("get /a --print-value-only")?.trim(), value);
                let ran = desk.run(&format!("{command} {flags}"))?;
                assert_eq!(ran.code, code, "{command} {flags}: {ran:?}");
            }
            assert_eq!(desk.ok("get /a --print-value-only")? == "good\n", codes[1] == 0);
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_incomplete_file_is_imported_only_on_request() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    for key in ["/a/1", "/a/2"] {
        put(client, key, "v").await?;
    }
    for (limit, to) in [(1, "/b/"), (2, "/c/")] {
        desk.ok(&format!("ctl get /a/ --prefix --limit {limit} -w json > f"))?;
        let import = format!("import f --from-prefix /a/ --to-prefix {to}");
        if limit == 1 {
            desk.run(&format!("{import} --yes"))?.fails_with("--partial")?;
            assert_eq!(count(client, to).await?, 0);
            desk.paste(&desk.ok(&format!("{import} --partial --dry-run"))?, "To write it: ")?;
        } else {
            desk.ok(&format!("{import} --yes"))?;
        }
        assert_eq!(count(client, to).await?, limit);
    }
    Ok(())
}

#[tokio::test]
async fn an_import_keeps_writes_made_during_its_confirmation_prompt() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    desk.file(&["/a", "/b"], "file")?;
    ensure!(on_terminal(&desk.line("import f"), "n\n")?.code == 1 && count(client, "/").await? == 0);
    let asking = until_question(&desk.line("import f"))?;
    put(client, "/b", "other").await?;
    let ran = type_and_wait(asking, "y\n")?;
    ensure!(ran.code == 1 && ran.out.contains("/b  (changed after the plan was made)"), "{ran:?}");
    assert_eq!(desk.ok("get / --prefix")?, "/a\nfile\n/b\nother\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_deletes_only_its_own_keys_and_keeps_the_history() -> Result<()> {
    let desk = Desk::new(&[])?;
    let client = &mut desk.server.client().await?;
    for key in ["/free", "/free0", "/used/a"] {
        put(client, key, "v").await?;
    }
    for check in ["perf", "datascale"] {
        let ran = desk.run(&format!("ctl check {check} --prefix /used/"))?;
        ensure!(ran.code != 0 && ran.err.contains("has keys"), "{ran:?}");
    }
    ensure!(desk.ok("ctl check datascale --prefix /free/")?.contains("PASS"));
    assert_eq!(desk.ok("get / --prefix")?, "/free\nv\n/free0\nv\n/used/a\nv\n");
    assert_eq!(desk.ok("get / --prefix --rev 2")?, "/free\nv\n");
    Ok(())
}
