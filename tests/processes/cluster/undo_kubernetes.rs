//! After exit code 0, Kubernetes can use what `undo` has put back. The writes here imitate those of a control
//! plane; `scripts/test/system exec kubernetes-undo` has a real one.

use anyhow::{Result, ensure};
use etcd_client::{Client, DeleteOptions, GetOptions};
use tempfile::TempDir;
use tests::{Server, wait_for};

use crate::commands::{Ran, count, printed_after, put, run, type_and_wait, until_question};

/// The keys that [`Plane::play`] knows by a short name.
const KEYS: [(&str, &str); 7] = [
    ("ns", "namespaces/shop"),
    ("sa", "serviceaccounts/shop/default"),
    ("db", "secrets/shop/db"),
    ("pvc", "persistentvolumeclaims/shop/data"),
    ("web", "services/specs/shop/web"),
    ("crd", "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com"),
    ("widget", "example.com/widgets/shop/one"),
];

/// A member, and an imitated API server.
struct Plane {
    server: Server,
    client: Client,
    root: String,
    /// Empty for plain text.
    encryption_key: &'static str,
    revision: i64,
    _directory: TempDir,
}

impl Plane {
    async fn start(flags: &[&str]) -> Result<Plane> {
        let directory = tempfile::tempdir()?;
        let server = Server::start(directory.path(), flags)?;
        let client = server.client().await?;
        Ok(Plane {
            server,
            client,
            root: String::new(),
            encryption_key: "",
            revision: 1,
            _directory: directory,
        })
    }

    /// Continues as a new API server.
    async fn enter(&mut self, root: &str, encryption_key: &'static str) -> Result<()> {
        (self.root, self.encryption_key) = (root.to_owned(), "");
        self.play("namespaces/default").await?;
        self.encryption_key = encryption_key;
        Ok(())
    }

    /// Writes each `KEY` or `KEY=SPEC`, marks each `!KEY` for deletion, and deletes each `-KEY`. Returns the
    /// last revision.
    async fn play(&mut self, script: &str) -> Result<i64> {
        for word in script.split_whitespace() {
            if word == "compact" {
                self.client.compact(self.revision, None).await?;
                continue;
            }
            let (name, spec) = word.split_once('=').unwrap_or((word, "{}"));
            let name = name.trim_start_matches(['-', '!']);
            let key = self.root.clone() + KEYS.iter().find(|one| one.0 == name).map_or(name, |one| one.1);
            let mark =
                if word.starts_with('!') { r#","deletionTimestamp":"2026-01-01T00:00:00Z""# } else { "" };
            let metadata = format!(r#"{{"generation":{}{mark}}}"#, self.revision);
            let value = match self.encryption_key {
                "" => format!(r#"{{"apiVersion":"v1","kind":"Any","metadata":{metadata},"spec":{spec}}}"#),
                name => format!("k8s:enc:aescbc:v1:{name}:{}", self.revision),
            };
            self.revision = match word.starts_with('-') {
                true => self.client.delete(key, None).await?.header().unwrap().revision(),
                false => put(&mut self.client, key, &value).await?,
            };
        }
        Ok(self.revision)
    }

    async fn state(&mut self) -> Result<Vec<String>> {
        let found = self.client.get(self.root.as_str(), Some(GetOptions::new().with_prefix())).await?;
        found.kvs().iter().map(|kv| Ok(format!("{} {}", kv.key_str()?, kv.value_str()?))).collect()
    }

    fn cairn(&self, line: &str) -> Result<Ran> {
        run(&format!("cairn {line} --endpoints {}", self.server.endpoint()))
    }

    fn undo(&self, flags: &str) -> Result<Ran> {
        self.cairn(&format!("undo {} {flags} --yes", self.root))
    }

    /// Checks that an undo succeeds if `problem` is empty. Otherwise it must print that, and write nothing.
    async fn expect(&mut self, flags: &str, problem: &str) -> Result<Ran> {
        let before = self.state().await?;
        let ran = self.undo(flags)?;
        ensure!(ran.code == i32::from(!problem.is_empty()), "{}: {ran:?}", self.root);
        ensure!(ran.out.contains(problem) || ran.err.contains(problem), "{problem}: {ran:?}");
        ensure!((self.state().await? != before) == problem.is_empty(), "{ran:?}");
        Ok(ran)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_deletion_is_found_from_the_history_or_chosen() -> Result<()> {
    const NAMESPACE: &str = "--namespace shop";
    let mut plane = Plane::start(&[]).await?;
    for (flags, life, deletion, is_certain) in [
        (NAMESPACE, "ns db", "!ns -db !ns -ns", true),
        (NAMESPACE, "ns sa", "!ns -sa !ns -ns", true),
        (NAMESPACE, "ns sa web ns db pvc -web", "!ns -db !pvc -sa !ns !ns -pvc !ns -ns", true),
        // A creation races with the mark.
        (NAMESPACE, "ns sa", "!ns db -db -sa !ns -ns", true),
        (NAMESPACE, "ns sa !ns -sa !ns -ns ns sa db", "!ns -sa -db !ns -ns", true),
        (NAMESPACE, "ns sa db ns compact", "!ns -db -sa !ns -ns", true),
        (NAMESPACE, "ns sa db ns", "-ns", true),
        // These two have the same history.
        (NAMESPACE, "ns sa db ns", "!ns -db -sa !ns -ns", false),
        (NAMESPACE, "ns sa db", "!ns !ns -db -sa !ns -ns", false),
        ("--crd widgets.example.com", "crd crd crd widget", "!crd !crd -widget -crd", true),
    ] {
        plane.enter(&format!("/{}/", plane.revision), "key1").await?;
        let good = plane.play(life).await?;
        let wanted = plane.state().await?;
        let end = plane.play(deletion).await?;
        if is_certain {
            let as_in_the_log =
                plane.cairn(&format!("undo {} {flags} --to {} --dry-run", plane.root, end - 1))?.ok()?;
            ensure!(as_in_the_log.contains(&format!("To revision {good}:")), "{life}: {as_in_the_log}");
            plane.expect(flags, "").await?;
        } else {
            let choice = format!("--to {good} --only-deleted");
            plane.expect(flags, &format!(": {choice}\n")).await?;
            plane.expect(&format!("{flags} {choice}"), "").await?;
        }
        assert_eq!(plane.state().await?, wanted, "{life}, {deletion}");
        plane.undo(flags)?;
        assert_eq!(plane.state().await?, wanted, "repeated after {life}, {deletion}");
    }
    plane.enter("/late/", "key1").await?;
    let during = plane.play("ns sa db !ns -db compact").await?;
    let end = plane.play("-sa !ns -ns").await?;
    plane.expect(NAMESPACE, "the start of a deletion of").await?;
    plane.expect(&format!("{NAMESPACE} --to {during}"), "marked for deletion").await?;
    plane.expect(&format!("{NAMESPACE} --to {end}"), "does not exist").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_deletion_that_is_under_way_is_stopped() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    plane.enter("/registry/", "key1").await?;
    let good = plane.play("ns sa db pvc configmaps/shop/edited secrets/shop/held").await?;
    let mut wanted = plane.state().await?;
    let during = plane.play("!ns !secrets/shop/held -sa").await?;
    plane.expect(&format!("--kind sa --to {good}"), "will be deleted again").await?;
    let plan = plane.cairn("undo --namespace shop --dry-run")?.ok()?;
    plane.play("-db !pvc !ns configmaps/shop/edited").await?;
    wanted[0] = plane.state().await?.remove(0);
    plane.expect(&format!("--to {during}"), "marked for deletion").await?;
    run(&printed_after(&plan, "To write it: ")?)?.ok()?;
    assert_eq!(plane.state().await?, wanted);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_update_in_an_active_namespace_is_kept_and_listed() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    plane.enter("/registry/", "key1").await?;
    let good = plane.play("ns sa db pvc configmaps/shop/lost").await?;
    plane.play("db pvc").await?;
    let wanted = plane.state().await?;
    plane.play("-configmaps/shop/lost").await?;
    let flags = format!("--namespace shop --to {good} --only-deleted");
    let ran = plane.undo(&flags)?;
    ran.fails_with("2 encrypted objects have changed")?;
    ensure!(ran.out.contains("leave as is  /registry/secrets/shop/db"), "{ran:?}");
    assert_eq!(plane.state().await?, wanted);
    let named =
        "--overwrite /registry/secrets/shop/db --overwrite /registry/persistentvolumeclaims/shop/data";
    plane.expect(&format!("{flags} {named}"), "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undoing_an_ongoing_deletion_keeps_later_writes_after_it_completes() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    for (root, encryption_key) in [("/plain/", ""), ("/encrypted/", "key1")] {
        plane.enter(root, encryption_key).await?;
        plane.play("ns sa db !ns -sa").await?;
        let plan = plane.cairn(&format!("undo {root} --namespace shop --dry-run"))?.ok()?;
        plane.play("-db !ns -ns ns sa").await?;
        let later = plane.state().await?;
        run(&printed_after(&plan, "To write it: ")?)?.fails_with("2 keys were written after")?;
        assert_eq!(plane.state().await?, later);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_for_the_rest_of_a_stopped_deletion_keep_later_writes() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    plane.enter("/registry/", "").await?;
    let good = plane.play("ns sa db web").await?;
    plane.play("!ns -sa").await?;
    let stopped = plane.expect("--namespace shop", "").await?;
    let rest = printed_after(&stopped.err, "list the missing objects with: ")?;
    let advice = format!("--to {good} --only-deleted");
    for line in
        [rest, format!("cairn undo --namespace shop {advice} --endpoints {}", plane.server.endpoint())]
    {
        plane.play("ns web configmaps/shop/new").await?;
        let wanted = plane.state().await?;
        plane.play("-db").await?;
        plane.expect("--namespace shop", &advice).await?;
        run(&format!("{line} --yes"))?.ok()?;
        assert_eq!(plane.state().await?, wanted, "{line}");
    }
    // An operator who names a point goes back to it.
    let rewound = plane.expect(&format!("--namespace shop --to {good}"), "").await?;
    ensure!(rewound.out.contains("0 put back, 2 changed, 1 deleted"), "{rewound:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_namespace_comes_back_from_a_backup() -> Result<()> {
    let backups = tempfile::tempdir()?;
    let url = format!("--backup-url=file://{}", backups.path().display());
    let mut plane = Plane::start(&[&url]).await?;
    plane.enter("/registry/blue/", "key1").await?;
    let good = plane.play("serviceaccounts/default/default ns sa db").await?;
    let wanted = plane.state().await?;
    plane.cairn("backup now")?.ok()?;
    let during = plane.play("!ns -db -sa !ns").await?;
    plane.play("-ns web -web").await?;
    plane.cairn("backup now")?.ok()?;
    plane.play("compact").await?;
    plane.expect(&format!("--kind secrets --to {good} {url}"), "namespace shop is deleted").await?;
    let flags = format!("--namespace shop --to {during} {url}");
    wait_for("the increment", async || plane.undo(&flags).ok()?.ok().ok()).await?;
    assert_eq!(plane.state().await?, wanted);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_object_that_may_be_marked_is_refused() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    plane.enter("/registry/", "key1").await?;
    let marked = plane.play("db db pvc pvc !pvc").await?;
    plane.play("-pvc -db").await?;
    plane.expect(&format!("--to {marked}"), &format!("marked for deletion at revision {marked}")).await?;
    plane.expect(&format!("--to {}", marked - 1), "").await?;
    // Nothing is marked before an `etcdctl del`.
    let good = plane.play("pvc ns sa ns pods/other/a pods/other/a").await?;
    plane.client.delete("/registry/", Some(DeleteOptions::new().with_prefix())).await?;
    plane.expect(&format!("--to {good}"), "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_of_a_dropped_encryption_key_needs_force() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    for (old, others, new, rewritten, problem) in [
        ("autumn", "secrets/a/1", "winter", "secrets/a/1", "the encryption key aescbc:v1:autumn"),
        ("autumn", "secrets/a/1 secrets/a/2", "winter", "secrets/a/1", ""),
        ("autumn", "secrets/a/1 pods/a/1", "winter", "secrets/a/1", "autumn"),
        ("autumn", "pods/a/1", "winter", "pods/a/1", "autumn"),
        ("autumn", "pods/a/1 pods/a/2", "winter", "pods/a/1", "autumn"),
        ("autumn", "pods/a/1", "autumn", "pods/a/1", ""),
        ("autumn", "secrets/a/1", "", "secrets/a/1", "autumn"),
        ("autumn", "", "", "pods/a/1", ""),
        ("", "secrets/a/1", "winter", "secrets/a/1", "identity"),
        ("", "", "winter", "pods/a/1", ""),
    ] {
        plane.enter(&format!("/{}/", plane.revision), old).await?;
        let flags = format!("--namespace shop --to {}", plane.play(&format!("{others} db")).await?);
        plane.encryption_key = new;
        plane.play(&format!("-db {rewritten}")).await?;
        plane.expect(&flags, problem).await?;
    }
    // The first object of a new key.
    plane.enter("/new/", "autumn").await?;
    plane.play("secrets/a/1").await?;
    plane.encryption_key = "winter";
    let good = plane.play("db -db").await? - 1;
    plane.expect(&format!("--to {good}"), "").await?;

    plane.encryption_key = "spring";
    plane.play("-db secrets/a/1").await?;
    let all = format!("undo '' --exclude /new/secrets/a/ --to {good}");
    let refused = plane.cairn(&format!("{all} -w json"))?;
    ensure!(
        refused.code == 1 && refused.out.contains(r#""reason":"needs the encryption key"#),
        "{refused:?}"
    );
    run(&printed_after(&plane.cairn(&format!("{all} --force --dry-run"))?.ok()?, "To write it: ")?)?.ok()?;
    assert_eq!(count(&mut plane.client, "/new/secrets/shop/").await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_two_services_get_one_address() -> Result<()> {
    const WEB: &str = r#"web={"clusterIPs":["10.0.0.7","fd00::7"],"ports":[{"nodePort":30080}]}"#;
    const RIVAL: &str = r#"services/specs/blog/new={"clusterIP":"10.0.0.7"}"#;
    let mut plane = Plane::start(&[]).await?;
    for (key, later, problem) in [
        ("", RIVAL, "its IP 10.0.0.7 now belongs to"),
        ("", &format!("web {RIVAL}")[..], "its IP 10.0.0.7 now belongs to"),
        ("", r#"services/specs/blog/old={"healthCheckNodePort":30080}"#, "node port 30080"),
        ("", r#"services/specs/blog/new={"clusterIP":"10.0.0.70"}"#, ""),
        // The plan deletes this holder.
        ("", &RIVAL.replace("blog", "shop")[..], ""),
        ("key1", RIVAL, "encryption prevents checking"),
        ("key1", "", ""),
    ] {
        plane.enter(&format!("/{}/", plane.revision), key).await?;
        let good = plane.play(&format!("services/specs/blog/old {WEB}")).await?;
        plane.play(&format!("-web {later}")).await?;
        plane.expect(&format!("--namespace shop --to {good}"), problem).await?;
    }
    plane.enter("/registry/", "").await?;
    let flags = format!("--namespace shop --to {}", plane.play(&format!("db {WEB}")).await?);
    plane.play("-web -db").await?;
    let asking = until_question(&format!("cairn undo {flags} --endpoints {}", plane.server.endpoint()))?;
    plane.play(RIVAL).await?;
    let ran = type_and_wait(asking, "y\n")?;
    ensure!(ran.code == 1 && ran.out.contains("IP 10.0.0.7"), "{ran:?}");
    plane.expect(&format!("{flags} --exclude /registry/services/specs/shop/web"), "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_in_the_log_brings_a_container_back_whole_under_any_root() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    for root in ["/registry/", "/registry/blue/", "/a/b/"] {
        plane.enter(root, "").await?;
        plane.play("ns crd widget").await?;
        for (name, key) in [KEYS[0], KEYS[5]] {
            let wanted = plane.state().await?;
            let end = plane.play(&format!("!{name} -widget !{name} -{name}")).await?;
            plane
                .expect(
                    &format!("--kind widgets --to {}", end - 4),
                    "is deleted, and this undo does not restore it",
                )
                .await?;
            let alone = plane.cairn(&format!("undo {root}{key} --exact --to {} --yes", end - 1))?;
            ensure!(alone.code == 1 && alone.out.contains("would be restored without 1 object"), "{alone:?}");
            let line = printed_after(&plane.cairn("log -n 1")?.ok()?, "undo: ")?;
            plane.play("example.com/gadgets/other/new").await?;
            let plan = run(&format!("{line} --dry-run"))?.ok()?;
            let done = run(&printed_after(&plan, "To write it: ")?)?.ok()?;
            ensure!(done.contains("2 put back, 0 changed, 0 deleted"), "{done}");
            plane.play("-example.com/gadgets/other/new").await?;
            assert_eq!(plane.state().await?, wanted);
        }
    }
    plane.undo("--crd widgets")?.fails_with("a full name")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_is_selected_without_its_neighbours() -> Result<()> {
    let mut plane = Plane::start(&[]).await?;
    plane.cairn("tenant set one --prefix /cp1/ --quota 1MiB")?.ok()?;
    plane.enter("/cp2/", "").await?;
    plane.root.clear();
    for (selection, folder) in
        [("/cp1", "/cp1"), ("--tenant one", "/cp1"), ("--tenant one --kind pods", "/cp1"), ("/cp2", "/cp2")]
    {
        let good = plane.play(&format!("{folder}/pods/a/b {folder}0/pods/a/b")).await? - 2;
        assert_eq!(
            plane.cairn(&format!("diff {selection} --from {good}"))?.ok()?,
            format!("+ {folder}/pods/a/b\n")
        );
        assert_eq!(
            plane.cairn(&format!("log {selection} --since {good}"))?.ok()?.matches("undo: ").count(),
            1
        );
        ensure!(plane.undo(&format!("{selection} --to {good}"))?.ok()?.contains("0 changed, 1 deleted"));
        assert_eq!(count(&mut plane.client, &format!("{folder}0/")).await?, 1);
    }
    assert_eq!(plane.cairn("diff /cp --from 1")?.ok()?.lines().count(), 3, "any other prefix is literal");
    plane.undo("/cp10/ --tenant one --to 1")?.fails_with("is outside of tenant one")?;
    plane.undo("--tenant two --to 1")?.fails_with("there is no tenant two")?;
    plane.undo("--tenant '' --to 1")?.fails_with("--tenant is empty")
}
