//! `cairn tenant`, and the other commands for operators in a cluster with tenants and kept history.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use backend::{Backend, Storage, Table, TableOp};
use etcd_client::{Client, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp};
use serde_json::Value;
use tests::{Cluster, Plan, Server, System, wait_for};

use crate::commands::{Ran, count, printed_after, put, run};

/// Runs a command at an endpoint. A busy machine must not make a member count as silent.
fn at(endpoint: String) -> impl Fn(&str) -> Result<Ran> {
    move |line| run(&format!("cairn {line} --endpoints {endpoint} --command-timeout 1m --dial-timeout 1m"))
}

/// The cells of the line that begins with a word.
fn row(page: &str, first: &str) -> Result<String> {
    let mut rows = page.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    Ok(rows
        .find(|cells| cells.first() == Some(&first))
        .with_context(|| format!("no {first} in {page}"))?
        .join(" "))
}

fn auth_revision(status: Ran) -> Result<String> {
    printed_after(&status.ok()?, "AuthRevision: ")
}

/// Starts a server, and waits until it keeps history.
async fn keeping_history(directory: &Path, flags: &[&str]) -> Result<Server> {
    let server = Server::start(directory, &[&["--keep-history=1h"], flags].concat())?;
    let cairn = at(server.endpoint());
    let is_kept = async || cairn("status -w json").ok()?.out.contains("\"seconds\":3600").then_some(());
    wait_for("history is kept", is_kept).await?;
    Ok(server)
}

/// Compacts as an API server does.
async fn compact(client: &mut Client) -> Result<i64> {
    let revision = put(client, "compact_rev_key", "counter").await?;
    client.compact(revision, None).await?;
    Ok(revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_changes_only_the_users_and_roles_that_differ() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--bcrypt-cost=4"])?;
    let cairn = at(server.endpoint());
    let first = "tenant set shop --prefix /shop/ --quota 400MiB --user shop";
    let ran = cairn(first)?;
    ensure!(ran.err.contains("Added user shop") && ran.err.contains("Authentication is off"), "{ran:?}");
    assert_eq!(ran.ok()?, "Tenant shop: prefix /shop/, 0 B of 400.0 MiB (0%), user shop\n");
    assert_eq!(row(&cairn("status")?.ok()?, "History:")?, "History: complete; --keep-history is off");
    let revision = auth_revision(cairn("ctl auth status")?)?;
    for line in [first, "tenant set shop --quota 1GiB"] {
        ensure!(cairn(line)?.ok()?.contains("user shop"));
        assert_eq!(auth_revision(cairn("ctl auth status")?)?, revision, "{line}");
    }

    let client = &mut server.client().await?;
    for user in ["root", "ann"] {
        client.user_add(user, "secret", None).await?;
    }
    cairn("ctl role grant-permission tenant-shop read /other")?.ok()?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    cairn("tenant set shop --user ann")?.fails_with("log in, for example with --login root")?;
    cairn("tenant set shop --user ann --login ann:secret")?.fails_with("permission denied")?;
    let ran = cairn("tenant set shop --prefix /store --user ann --login root:secret")?;
    ensure!(ran.code == 0 && ran.out.contains("prefix /store/,") && !ran.err.contains("is off"), "{ran:?}");
    let root = |line: &str| cairn(&format!("{line} --user root:secret"))?.ok();
    let permissions = "\tcompact_rev_key/shop\n";
    let permissions = format!("\t[/store/, /store0) (prefix /store/)\n{permissions}");
    assert_eq!(
        root("ctl role get tenant-shop")?,
        format!("Role tenant-shop\nKV Read:\n{permissions}KV Write:\n{permissions}")
    );
    ensure!(!root("ctl user get shop")?.contains("tenant-shop"));
    cairn("ctl put /store/a 1 --user ann:secret")?.ok()?;
    cairn("ctl put /shop/a 1 --user ann:secret")?.fails_with("permission denied")?;

    let by_variable = |line: &str| {
        run(&format!(
            "ETCDCTL_USER=root:secret cairn {line} --endpoints {} --dial-timeout 1m",
            server.endpoint()
        ))?
        .ok()
    };
    ensure!(by_variable("tenant set shop --quota 2GiB")?.ends_with("user ann\n"));
    ensure!(by_variable("tenant set shop --user ''")?.ends_with("no user\n"));
    ensure!(!root("ctl user get ann")?.contains("tenant-shop"));
    ensure!(by_variable("tenant set shop --user ann")?.ends_with("user ann\n"));

    let removed = cairn("tenant remove shop --login root:secret")?.ok()?;
    ensure!(removed.contains("User ann and role tenant-shop still exist"), "{removed}");
    ensure!(cairn("ctl get /store/a --user ann:secret")?.ok()?.contains("/store/a"));
    assert_eq!(root("tenant list")?.lines().count(), 1);
    by_variable("tenant set shop --prefix /other/ --quota 1GiB --user bob")?;
    cairn("ctl get /other/a --user ann:secret")?.fails_with("permission denied")?;
    let help = run("cairn tenant set --help")?.ok()?;
    assert_eq!(help.matches("--user string").count(), 1, "{help}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_grants_only_what_its_flags_ask_for() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    let all = "--prefix /shop/ --quota 1MiB --user shop";
    let set = |flags: &str| cairn(&format!("tenant set shop {flags}"));
    let role = || cairn("role get tenant-shop")?.ok();
    set(all)?.ok()?;
    let writable = role()?;
    for (withdrawal, note) in [
        ("user delete shop", "does not exist"),
        ("user revoke-role shop tenant-shop", "lacks role"),
        ("role delete tenant-shop", "lacks role"),
        ("role revoke-permission tenant-shop /shop/ --prefix", "lacks the permission"),
    ] {
        cairn(withdrawal)?.ok()?;
        let revision = auth_revision(cairn("auth status")?)?;
        for flags in ["", "--quota 2MiB", "--write-rate 1MiB", "--prefix /shop/"] {
            let ran = set(flags)?;
            assert_eq!(auth_revision(cairn("auth status")?)?, revision, "{withdrawal}, {flags}");
            ensure!(ran.code == 0 && ran.err.contains(note), "{ran:?}");
        }
        for flags in ["--prefix /store/", "--prefix /shop/"] {
            ensure!(set(flags)?.err.contains(note), "{withdrawal}, {flags}");
        }
        set("--user shop")?.ok()?;
        ensure!(role()? == writable && cairn("user get shop")?.ok()?.contains("tenant-shop"));
    }
    for kind in ["readwrite", "read"] {
        cairn(&format!("role grant-permission tenant-shop {kind} /shop/ --prefix"))?.ok()?;
        let before = role()?;
        for (flags, path) in [
            ("--quota 3MiB", "/shop"),
            (all, "/shop"),
            ("--user ann", "/shop"),
            ("--prefix /store/ --user bob", "/store"),
            ("--prefix /shop/inner/", "/shop/inner"),
            ("--prefix /shop/", "/shop"),
        ] {
            set(flags)?.ok()?;
            assert_eq!(
                role()?,
                before.replace("/shop/", &format!("{path}/")).replace("/shop0", &format!("{path}0"))
            );
        }
    }
    // A role that is narrowed to a part of the prefix is not widened.
    cairn("role revoke-permission tenant-shop /shop/ --prefix")?.ok()?;
    cairn("role grant-permission tenant-shop read /shop/public")?.ok()?;
    let narrowed = role()?;
    set(all)?.ok()?;
    assert_eq!(role()?, narrowed);
    // The user of a removed tenant gains nothing from a new one with that name.
    cairn("tenant remove shop")?.ok()?;
    set("--prefix /shop/ --quota 1MiB")?.ok()?;
    set("--user ann")?.ok()?;
    ensure!(!cairn("user get shop")?.ok()?.contains("tenant-shop"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_new_tenant_or_a_move_revokes_and_prints_what() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    let set = |prefix: &str| cairn(&format!("tenant set shop --prefix {prefix} --quota 1MiB --user shop"));
    let share = || cairn("role grant-permission tenant-shop read /shared/ --prefix")?.ok();
    let role = || cairn("role get tenant-shop")?.ok();
    let revokes = |prefix: &str, permissions: &[&str]| {
        let ran = set(prefix)?;
        let printed = ran.err.lines().filter_map(|line| line.strip_prefix("Revoked the permission `"));
        let printed = Vec::from_iter(printed.filter_map(|line| line.split('`').next()));
        ensure!(ran.code == 0 && printed == permissions, "{ran:?}");
        ensure!(role()?.contains("/shared/") == permissions.is_empty() && role()?.contains(prefix));
        Ok(())
    };
    set("/shop/")?.ok()?;
    share()?;
    revokes("/shop/", &[])?;
    revokes("/store/", &["read /shared/ --prefix", "readwrite /shop/ --prefix"])?;

    // A role that has none of the tenant's keys is set up anew.
    share()?;
    cairn("role revoke-permission tenant-shop /store/ --prefix")?.ok()?;
    cairn("role grant-permission tenant-shop readwrite /shop/ --prefix")?.ok()?;
    revokes("/store/", &["read /shared/ --prefix", "readwrite /shop/ --prefix"])?;

    share()?;
    cairn("tenant remove shop")?.ok()?;
    revokes("/store/", &["read /shared/ --prefix"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_set_after_an_interrupted_move_leaves_the_user_one_prefix() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    cairn("tenant set shop --prefix /shop/ --quota 1MiB --user shop")?.ok()?;
    for (flags, prefix) in
        [("--quota 2MiB", "/shop/"), ("--prefix /shop/", "/shop/"), ("--prefix /mall/", "/mall/")]
    {
        // The first writes of `tenant set shop --prefix /store/`.
        cairn("role add moving-tenant-shop")?.ok()?;
        for role in ["moving-tenant-shop", "tenant-shop"] {
            cairn(&format!("role grant-permission {role} readwrite /store/ --prefix"))?.ok()?;
        }
        let ran = cairn(&format!("tenant set shop {flags}"))?;
        ensure!(ran.code == 0 && ran.err.contains("Revoked the permission `readwrite /store/"), "{ran:?}");
        let role = cairn("role get tenant-shop")?.ok()?;
        ensure!(
            ["/shop/", "/store/", "/mall/"].iter().all(|one| role.contains(one) == (*one == prefix)),
            "{role}"
        );
        assert_eq!(cairn("role list")?.ok()?, "tenant-shop\n");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_overlap_is_kept_and_status_names_the_remedy() -> Result<()> {
    let mut cluster = Cluster::start(Plan { systems: vec![System::Cairn], ..Plan::of(0) }).await?;
    let cairn = at(cluster.endpoint(0));
    for line in ["cp1 --prefix /cp1 --quota 1MiB", "cp1 --user cp1", "cp10 --prefix /xp10 --quota 1MiB"] {
        cairn(&format!("tenant set {line}"))?.ok()?;
    }
    // Releases up to 0.7.0 have stored overlaps. Later ones refuse them, so the prefix is changed in the
    // database.
    cluster.terminate(0).await?;
    let file = cluster.data_directory(0).join("member/cairn.redb");
    let store = Backend::open(Storage::File(file), backend::Options::default())?;
    let key = "cairnTenancy/tenant/cp10";
    let mut row = store.table_get(Table::Cluster, key.as_bytes())?.context("the tenant's row")?.to_vec();
    let prefix = row.windows(5).position(|bytes| bytes == b"/xp10").context("the tenant's prefix")?;
    row[prefix + 1] = b'c';
    store.write_ops(vec![TableOp::put(Table::Cluster, key, row)]);
    store.flush_all()?;
    drop(store);
    cluster.restart(0).await?;
    let role = || cairn("role get tenant-cp1")?.ok();
    for line in [
        "tenant set cp1 --prefix /cp1 --quota 1MiB --user cp1",
        "tenant set cp10 --prefix /cp10 --quota 1MiB",
        "tenant set cp1 --quota 2MiB",
    ] {
        cairn(line)?.ok()?;
        ensure!(role()?.contains("(prefix /cp1)"), "{line}");
    }
    cairn("tenant set cp11 --prefix /cp11/ --quota 1MiB")?.fails_with("covers the prefix /cp11/")?;
    let status = cairn("status")?.out;
    let step = "tenant set cp1 --prefix /cp1/";
    ensure!(status.contains("TenantsOverlap") && status.contains(step), "{status}");
    cairn(step)?.ok()?;
    ensure!(role()?.contains("(prefix /cp1/)") && !role()?.contains("(prefix /cp1)"));
    tests::wait_for_problem(&cluster.endpoint(0), "TenantsOverlap", false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_without_authentication_are_only_a_warning() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &["--bcrypt-cost=4"])?;
    let cairn = at(server.endpoint());
    let warning = "authentication is off";
    ensure!(!cairn("status")?.ok()?.contains(warning));
    cairn("user add root:secret")?.ok()?;
    ensure!(cairn("status")?.ok()?.contains(warning));
    let findings: Vec<Value> = serde_json::from_str(&cairn("check cluster -w json")?.out)?;
    ensure!(
        findings.iter().any(|one| one["ok"] == true && one.to_string().contains(warning)),
        "{findings:?}"
    );
    cairn("auth enable")?.ok()?;
    ensure!(!cairn("status --user root:secret")?.ok()?.contains(warning));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_reveal_no_key_to_a_caller_without_permission() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let flags = ["--bcrypt-cost=4", "--memory-limit=256MiB"];
    let server = Server::start(directory.path(), &flags)?;
    let cairn = at(server.endpoint());
    let mut client = server.client().await?;
    for number in 0..100 {
        client.put(format!("/shop/{number}"), vec![0; 1 << 20], None).await?;
    }
    for line in
        ["tenant set shop --prefix /shop/ --quota 20kB", "user add root:a", "user add ann:a", "auth enable"]
    {
        cairn(line)?.ok()?;
    }
    for (user, errors) in [
        (None, ["user name is empty"; 2]),
        (Some(("ann", "a")), ["permission denied"; 2]),
        (Some(("root", "a")), ["space exceeded", "memory"]),
    ] {
        let mut client = tests::connect_as(user, &[server.endpoint()], tests::TIMEOUT).await?;
        let touch =
            |number| TxnOp::put(format!("/shop/{number}"), "", Some(PutOptions::new().with_ignore_value()));
        for (error, expected) in [
            (client.put("/shop/new", "", None).await.err(), errors[0]),
            (client.txn(Txn::new().or_else([TxnOp::put("/shop/new", "", None)])).await.err(), errors[0]),
            (client.txn(Txn::new().and_then(Vec::from_iter((0..100).map(touch)))).await.err(), errors[1]),
        ] {
            ensure!(format!("{error:?}").contains(expected), "{user:?}: {error:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_changes_nothing() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(&directory.path().join("data"), &[])?;
    let cairn = at(server.endpoint());
    cairn("tenant set shop --prefix /shop/ --quota 1MiB --user shop")?.ok()?;
    let state =
        || Ok::<_, anyhow::Error>((cairn("tenant list")?.ok()?, auth_revision(cairn("ctl auth status")?)?));
    let before = state()?;
    let files = directory.path().display();
    for (line, message) in [
        ("set a/b --prefix /a/ --quota 1MiB --user new", "the name of a tenant must have"),
        ("set --prefix /a/ --quota 1MiB", "needs one name"),
        ("set a --prefix /a/ --user new", "give both a prefix and a quota"),
        ("set a --prefix '' --quota 1MiB --user new", "prefix must not be empty"),
        ("set a --prefix /shop/ --quota 1MiB --user new", "tenant shop already has this prefix"),
        ("set a --prefix /a/ --quota 1MiB --user shop", "user shop already belongs to tenant shop"),
        ("set shop --quota lots", "is not a size"),
        ("set shop --quota=-1GiB", "is not a size"),
        ("set shop --quota ''", "is not a size"),
        ("set shop --quota 500", "give it with a unit"),
        ("set shop --user root", "cannot belong to a tenant"),
        ("set shop --user root:secret", "to log in, use --login"),
        ("set shop --user root:secret --user new", "to log in, use --login"),
        ("set shop --quota 2MiB -w table", "--write-out=simple or json"),
        ("remove other", "there is no tenant other"),
        (&format!("export other {files}/other.db"), "there is no tenant other"),
        (&format!("export shop {files}/missing/shop.db"), "no such file or directory"),
        (&format!("export shop {files}/data"), "exists; export to a new file"),
    ] {
        let ran = cairn(&format!("tenant {line}"))?;
        ran.fails_with(message)?;
        ensure!(!ran.err.contains("secret") && !ran.err.contains("rpc error"), "{ran:?}");
    }
    assert_eq!(state()?, before);
    assert_eq!(std::fs::read_dir(directory.path())?.count(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_status_and_du_show_sizes_and_the_refusals_of_all_members() -> Result<()> {
    let cluster = Cluster::start(Plan { systems: vec![System::Cairn; 3], ..Plan::of(0) }).await?;
    let cairn = at(cluster.endpoint(0));
    put(&mut cluster.client(&[0]).await?, "/shop/big", &"x".repeat(18_000)).await?;
    for command in ["status", "du"] {
        let page = cairn(command)?.ok()?;
        ensure!(!page.contains("TENANT") && !page.contains("History"), "{page}");
    }
    let ran = cairn("tenant set shop --prefix /shop/ --quota 10KiB")?;
    ensure!(ran.code == 0 && ran.err.contains("over its quota already"), "{ran:?}");
    for number in 0..11 {
        cairn(&format!("tenant set t{number} --prefix /other/{number}/ --quota 1MiB"))?.ok()?;
    }
    cairn("tenant set shop --quota 20KiB")?.ok()?;
    cluster.wait_for_same_data(&[0, 1, 2]).await?;
    for member in cluster.indexes() {
        ensure!(put(&mut cluster.client(&[member]).await?, "/shop/more", &"x".repeat(5_000)).await.is_err());
    }
    for command in ["tenant list", "status", "du", "du /shop/"] {
        // A member that is slow to report is left out.
        let has_all = |page: &String| row(page, "shop").is_ok_and(|row| row.ends_with(" 1 3"));
        let page = wait_for(command, async || cairn(command).ok()?.ok().ok().filter(has_all)).await?;
        assert_eq!(row(&page, "shop")?, "shop /shop/ 17.6 KiB 20.0 KiB ! 87% 1 3");
        let others = page.lines().filter(|line| line.starts_with('t')).count();
        assert_eq!(
            others,
            if command == "status" {
                9
            } else if command == "du /shop/" {
                0
            } else {
                11
            },
            "{page}"
        );
        assert_eq!(page.contains("and 2 more"), command == "status", "{page}");
        assert_eq!(
            page.matches("Tenant shop has used 87%").count(),
            usize::from(command == "status"),
            "{page}"
        );
    }
    tests::wait_for_problem(&cluster.endpoint(0), "TenantNearlyFull", true).await?;
    let json = |line: &str| {
        Ok::<Value, anyhow::Error>(serde_json::from_str(&cairn(&format!("{line} -w json"))?.ok()?)?)
    };
    assert_eq!(json("tenant list")?["tenants"][11]["quota"], 20_480);
    assert_eq!(json("tenant set shop --quota 1MB")?["after"]["quota"], 1_000_000);
    assert_eq!(json("du")?["total"]["keys"], 1);
    assert_eq!(json("tenant remove shop")?["before"]["name"], "shop");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_brings_back_a_namespace_that_was_deleted_several_compactions_ago() -> Result<()> {
    const OBJECT: &str = r#"{"apiVersion":"v1","kind":"Any","metadata":{"name":"a"}}"#;
    const TERMINATING: &str =
        r#"{"apiVersion":"v1","kind":"Any","metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}"#;
    let directory = tempfile::tempdir()?;
    let server = keeping_history(directory.path(), &[]).await?;
    let cairn = at(server.endpoint());
    let client = &mut server.client().await?;
    cairn("tenant set shop --prefix /shop/ --quota 1MiB")?.ok()?;
    put(client, "/shop/namespaces/web", OBJECT).await?;
    let before = put(client, "/shop/configmaps/web/a", OBJECT).await?;
    put(client, "/shop/namespaces/web", TERMINATING).await?;
    for key in ["/shop/configmaps/web/a", "/shop/namespaces/web"] {
        client.delete(key, None).await?;
        compact(client).await?;
    }
    put(client, "/shop/configmaps/other/a", OBJECT).await?;
    put(client, "compact_rev_key/shop", "counter").await?;
    compact(client).await?;

    for command in ["get", "ctl get"] {
        cairn(&format!("{command} /shop/configmaps/web/a --rev {before}"))?
            .fails_with("has been compacted")?;
    }
    for (line, expected) in [
        (format!("get /shop/configmaps/web/a --at {before}"), OBJECT),
        (format!("diff /shop/ --from {before}"), "- /shop/configmaps/web/a"),
        ("history /shop/configmaps/web/a".to_owned(), "created"),
        ("log /shop/ --since 1".to_owned(), "undo: cairn undo /shop/ --namespace web --to "),
        ("status".to_owned(), "\nHistory: complete; --keep-history is 1h0m\n"),
    ] {
        let page = cairn(&line)?.ok()?;
        ensure!(page.contains(expected), "{line}: {page}");
    }
    cairn("undo /shop/ --namespace web --yes")?.ok()?;
    for key in ["/shop/namespaces/web", "/shop/configmaps/web/a", "/shop/configmaps/other/a"] {
        assert_eq!(
            client.get(key, None).await?.kvs().first().map(|pair| pair.value()),
            Some(OBJECT.as_bytes())
        );
    }

    // `--overwrite` reads its key with a range.
    let all = format!(
        "undo '' --to {before} --overwrite /shop/configmaps/other/a --overwrite compact_rev_key --yes"
    );
    cairn(&all)?.ok()?;
    assert_eq!((count(client, "/shop/").await?, count(client, "compact_rev_key").await?), (2, 2));
    ensure!(!cairn("log compact_rev_key")?.ok()?.contains("undo:"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_names_the_tenant_whose_quota_blocks_it() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    let client = &mut server.client().await?;
    put(client, "/shop/deleted", &"x".repeat(15_000)).await?;
    let before = put(client, "/shop/shrunk", &"x".repeat(15_000)).await?;
    client.delete("/shop/deleted", None).await?;
    put(client, "/shop/shrunk", "x").await?;
    cairn("tenant set shop --prefix /shop/ --quota 10KiB")?.ok()?;
    let undo = |prefix: &str| cairn(&format!("undo {prefix} --to {before} --yes"));
    undo("/shop/")?
        .fails_with("nothing was done: tenant shop would grow to 29.3 KiB, above its quota of 10.0 KiB")?;
    undo("/shop/shrunk")?.fails_with("tenant shop would exceed its quota")?;
    assert_eq!(count(client, "/shop/").await?, 1);

    // An undo that frees more than it needs passes in a tenant that is over its quota.
    cairn("tenant set shop --quota 1MiB")?.ok()?;
    put(client, "/shop/runaway", &"x".repeat(100_000)).await?;
    cairn("tenant set shop --quota 40KiB")?.ok()?;
    undo("/shop/")?.ok()?;
    assert_eq!((count(client, "/shop/").await?, count(client, "/shop/runaway").await?), (2, 0));

    compact(client).await?;
    for line in
        [format!("undo /shop/ --to {before}"), "log --since 1".to_owned(), "diff /shop/ --from 1".to_owned()]
    {
        cairn(&line)?.fails_with("--keep-history")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_tenant_that_shortens_history() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = keeping_history(directory.path(), &["--quota-backend-bytes=16000000"]).await?;
    let cairn = at(server.endpoint());
    let client = &mut server.client().await?;
    for name in ["busy", "quiet"] {
        cairn(&format!("tenant set {name} --prefix /{name}/ --quota 1MiB"))?.ok()?;
    }
    for _ in 0..130 {
        put(client, "/busy/value", &"x".repeat(100_000)).await?;
        compact(client).await?;
    }
    let names_it = |page: &String| page.contains("tenant busy has most of the old key versions");
    let page = wait_for("history is cut", async || cairn("status").ok()?.ok().ok().filter(names_it)).await?;
    let line = row(&page, "History:")?;
    ensure!(line.contains("back to revision") && line.contains("--keep-history is 1h0m, but "), "{page}");
    ensure!(cairn("tenant list")?.err.contains("`cairn tenant set busy --write-rate SIZE`"));
    tests::wait_for_problem(&server.endpoint(), "TenantShortensHistory", true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_rate_holds_back_only_large_writes_after_a_burst() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    let client = &mut server.client().await?;
    cairn("tenant set shop --prefix /shop/ --quota 9MiB --write-rate 200")?.fails_with("with a unit")?;
    cairn("tenant set shop --prefix /shop/ --quota 9MiB --write-rate 1KiB")?.ok()?;
    ensure!(cairn("tenant set shop --quota 10MiB")?.ok()?.ends_with("write rate 1.0 KiB/s\n"));
    ensure!(row(&cairn("tenant list")?.ok()?, "shop")?.ends_with("1.0 KiB/s"));

    // The rate pays for this in ten minutes.
    let large = "x".repeat(600_000);
    let before = put(client, "/shop/state", &large).await?;
    let refusal = put(client, "/shop/state", &large).await.unwrap_err().to_string();
    ensure!(refusal.contains("too many requests"), "{refusal}");
    put(client, "/shop/lease", "renewed").await?;
    put(client, "/other", &large).await?;
    client.delete("/shop/state", None).await?;
    cairn(&format!("undo /shop/ --to {before} --yes"))?.ok()?;
    cairn("tenant set shop --write-rate 0")?.ok()?;
    put(client, "/shop/state", &large).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_that_exceed_the_database_are_reported() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    let warning = "The quotas of the tenants add up to";
    for (name, prefix) in [("a", "/a/"), ("nested", "/a/b/"), ("b", "/b/"), ("excess", "/c/")] {
        let ran = cairn(&format!("tenant set {name} --prefix {prefix} --quota 1GiB"))?;
        assert_eq!(ran.err.contains(warning), name == "excess", "{ran:?}");
        assert_eq!(cairn("status")?.ok()?.contains(warning), name == "excess");
    }
    tests::wait_for_problem(&server.endpoint(), "TenantQuotasExceedDatabase", true).await
}

/// Exports tenants, and checks them on a server that its own tool has restored.
async fn export_to(system: System) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(&directory.path().join("source"), &[])?;
    let cairn = at(server.endpoint());
    let client = &mut server.client().await?;
    cairn("tenant set shop --prefix /shop/ --quota 10MiB --user shop")?.ok()?;
    cairn("tenant set empty --prefix /empty/ --quota 10MiB")?.ok()?;
    // Several pages, whose keys are in another order than their revisions.
    for batch in (0..11).rev() {
        let puts = (0..100).map(|number| TxnOp::put(format!("/shop/{batch}/{number}"), "old", None));
        client.txn(Txn::new().and_then(Vec::from_iter(puts))).await?;
    }
    put(client, "/shop/1/1", &"new".repeat(5_000)).await?;
    client.delete("/shop/2/", Some(DeleteOptions::new().with_prefix())).await?;
    let lease = client.lease_grant(3_600, None).await?.id();
    client.put("/shop/leased", "", Some(PutOptions::new().with_lease(lease))).await?;
    client.lease_grant(3_600, None).await?;
    let revision = put(client, "/shop0", "of another tenant").await?;
    let read = async |client: &mut Client, prefix: &str| {
        let found = client.get(prefix, Some(GetOptions::new().with_prefix())).await?;
        Ok::<_, anyhow::Error>(format!("{:?}", found.kvs()))
    };

    for (name, summary, leases) in
        [("shop", "1,001 keys, 1 lease", vec![lease]), ("empty", "0 keys, 0 leases", vec![])]
    {
        let file = directory.path().join(name);
        let printed = cairn(&format!("tenant export {name} {}", file.display()))?.ok()?;
        assert_eq!(
            printed,
            format!("Exported tenant {name} at revision {revision} to {}: {summary}\n", file.display())
        );
        assert_eq!(file.metadata()?.permissions().mode() & 0o777, 0o600);
        let mut restored = Cluster::prepare(Plan { systems: vec![system], ..Plan::of(0) })?;
        let program = system.binary()?;
        let tool = if system == System::Cairn { program } else { program.with_file_name("etcdutl") };
        let peer = restored.advertised_peer(0);
        let data = restored.data_directory(0).display();
        let flags = format!(
            "--name m0 --initial-cluster m0={peer} --initial-advertise-peer-urls {peer} --data-dir {data}"
        );
        Ran::of(
            Command::new(tool).args(["snapshot", "restore"]).arg(&file).args(flags.split(' ')).output()?,
        )?
        .ok()?;
        restored.start_member(0)?;
        restored.ready().await?;
        let copy = &mut restored.client(&[0]).await?;
        assert_eq!(read(copy, "").await?, read(client, &format!("/{name}/")).await?, "{system:?}");
        assert_eq!(Vec::from_iter(copy.leases().await?.leases().iter().map(|lease| lease.id())), leases);
        for lease in &leases {
            assert_eq!(copy.lease_time_to_live(*lease, None).await?.granted_ttl(), 3_600);
        }
        let old = copy.get("a", Some(GetOptions::new().with_revision(revision - 1))).await;
        ensure!(old.is_err_and(|error| error.to_string().contains("compacted")), "{system:?}");
        ensure!(copy.user_list().await?.users().is_empty());
        assert_eq!(put(copy, "next", "").await?, revision + 1, "{system:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_starts_on_cairn() -> Result<()> {
    export_to(System::Cairn).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn an_export_starts_on_etcd() -> Result<()> {
    export_to(System::Etcd).await?;
    export_to(System::LaterEtcd).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_is_reported_to_have_no_tenants() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Server::start_etcd(directory.path(), &[])?;
    let cairn = at(server.endpoint());
    for line in ["set shop --prefix /shop/ --quota 1MiB --user shop", "list", "remove shop"] {
        cairn(&format!("tenant {line}"))?.fails_with("this member does not support tenants: it runs etcd")?;
    }
    ensure!(server.client().await?.user_list().await?.users().is_empty());
    Ok(())
}
