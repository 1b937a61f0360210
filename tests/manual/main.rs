//! Replays the manual: types every block of README.md and of the pages in `docs/` into a shell, in the order of the
//! page, and compares the output with the page.
//!
//! A block of `console` has commands after `$ ` and their output. A block of `sh` is a script, which must succeed.
//! Blocks that cannot run here are listed in [`NOT_REPLAYED`] with the reason.
//!
//! The pages use default ports, so each page runs in a network namespace of its own.

#![allow(clippy::unwrap_used)]

mod links;
mod matching;
mod page;
mod reference;
mod shell;

use std::path::Path;
use std::time::Instant;

use matching::Ids;
use page::{Block, blocks};
use shell::Shell;

/// Blocks that are not replayed, by their first line.
const NOT_REPLAYED: &[(&str, &str)] = &[
    ("cargo run ", "builds; the member that it starts runs here already"),
    ("cargo install ", "builds, and changes the machine"),
    ("cairn --backup-url", "the member that runs has none; tests/cluster/scheduled_backups.rs has the like"),
    ("cairn restore ", "the same"),
    ("kubectl get pod cairn-0", "needs Kubernetes"),
    ("cargo sim ", "builds, and takes its time"),
    ("scripts/test/simulate ", "the same"),
    ("scripts/test/histories ", "the same"),
    ("cairn check cluster", "the disk decides how it ends; tests/cluster/trial.rs has the like"),
    ("cairn --join 10.0.0.1", "needs three machines; tests/cluster/join.rs has the like"),
    ("helm install cairn", "needs Kubernetes; scripts/test/kubernetes runs the pods without it"),
    ("scripts/package debian", "changes the machine; scripts/test/packages installs it elsewhere"),
    ("scripts/package wheel", "builds; scripts/test/wrappers installs and runs the wheel"),
    ("go mod edit ", "needs a Go module"),
    ("TEST_ASSET_ETCD=", "needs a controller; crates/cairn/tests/dev.rs starts a member as envtest does"),
    ("sudo install ", "changes users and services of the machine"),
    ("export CAIRN_ETCD_BIN_DIR=$(scripts/install/etcd)", "takes half an hour"),
    ("go tool pprof ", "needs Go, and takes its time"),
    (
        "etcdctl --endpoints http://10.0.0.9",
        "needs four machines; tests/robustness/discovery.rs has the like",
    ),
    ("etcdctl endpoint health --cluster", "needs an etcd to leave; tests/cluster/mixed.rs has the like"),
    ("etcdctl endpoint status --cluster", "the same"),
    ("cairn migrate cluster ", "the same; tests/cluster/moving.rs"),
    ("etcdctl snapshot save after.db", "the same"),
    ("sudo systemctl stop", "needs a service; tests/cluster/takeover.rs has the like"),
    ("cairn migrate finish", "the same"),
    ("export ETCD=127.0.0.1:2379", "builds, and so do those below; scripts/test/recipes runs them all"),
    ("discovery serve ", "the same"),
    ("python3 docs/recipes/", "the same"),
    ("lock accounts ", "the same"),
    ("ETCD=http://127.0.0.1:2379 docs/recipes/", "the same"),
    ("election office ", "the same"),
    ("queue work ", "the same"),
];

/// The pages that are typed into one shell, one after the other, and whether a member runs before their first block.
const PAGES: &[(&[&str], bool)] = &[
    (&["README.md"], true),
    (&["docs/CONTRIBUTING.md"], false),
    (&["docs/README.zh.md"], true),
    (&["docs/backup.md"], true),
    (&["docs/benchmarks.md"], false),
    // Proxies stand in front of a cluster.
    (&["docs/clusters.md", "docs/proxies.md"], false),
    (&["docs/console.md"], false),
    (&["docs/dev.md"], false),
    (&["docs/getting-started.md"], false),
    (&["docs/http.md"], true),
    (&["docs/replicas.md"], false),
    (&["docs/inside.md"], true),
    (&["docs/inspect.md"], true),
    (&["docs/undo.md"], true),
    (&["docs/moving.md"], false),
    (&["docs/operations.md"], false),
    (&["docs/recipes.md"], false),
    (&["docs/security.md"], true),
    (&["docs/testing.md"], false),
    (&["docs/trust.md"], false),
];

#[test]
fn every_page_is_listed() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let shows = |path: &Path| std::fs::read_to_string(path).unwrap().contains("\n```");
    let entries = std::fs::read_dir(top.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    for path in entries.filter(|path| path.is_file()) {
        let name = format!("docs/{}", path.file_name().unwrap().to_str().unwrap());
        assert!(
            !shows(&path) || PAGES.iter().any(|(pages, _)| pages.contains(&&*name)),
            "{name} has code blocks, but is not in PAGES"
        );
    }
}

/// Code on the pages is part of a program that `scripts/test/recipes` runs.
#[test]
fn code_on_the_pages_is_that_of_the_recipes() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let programs: String = [
        "go/discovery/main.go",
        "go/lock/main.go",
        "go/election/main.go",
        "python/configuration.py",
        "python/schedule.py",
        "rust/queue.rs",
        "curl/lock.sh",
        "curl/put.sh",
    ]
    .map(|program| std::fs::read_to_string(docs.join("recipes").join(program)).unwrap())
    .concat();
    let mut found = 0;
    for page in ["recipes.md", "README.zh.md"] {
        let text = std::fs::read_to_string(docs.join(page)).unwrap();
        for block in text.split("\n```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap();
            if ["go", "python", "rust", "bash"].contains(&language) {
                found += 1;
                assert!(programs.contains(code), "{page} shows what no recipe has:\n{code}");
            }
        }
    }
    assert!(found >= 7, "only {found} pieces were found");
}

/// The examples of `cairn dev` and of embedding are parts of files that CI compiles or runs.
#[test]
fn code_on_the_page_about_tests_is_that_of_the_examples() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = std::fs::read_to_string(top.join("docs/dev.md")).unwrap();
    let mut found = 0;
    let parts: Vec<&str> = page.split("\n```").collect();
    for pair in parts.chunks_exact(2) {
        let (language, code) = pair[1].split_once('\n').unwrap();
        if ["go", "python", "rust"].contains(&language) {
            // The last link before the block leads to the file.
            let link = pair[0].rsplit_once("](").unwrap().1.split_once(')').unwrap().0;
            let example = std::fs::read_to_string(top.join("docs").join(link)).unwrap();
            assert!(example.contains(code), "{link} does not contain:\n{code}");
            found += 1;
        }
    }
    assert_eq!(found, 4);
}

#[test]
#[ignore = "needs root"]
fn every_block_of_the_pages_gives_the_shown_output() {
    let mut wrong = Vec::new();
    let mut replayed = 0;
    for (pages, serves) in PAGES {
        let mut shell = Shell::new();
        if *serves {
            shell.run("cairn 2> cairn.log &").unwrap();
            shell.wait_for_members("2> cairn.log").unwrap();
        }
        let mut ids = Ids::default();
        let text = |page| {
            std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).unwrap()
        };
        let typed =
            pages.iter().flat_map(|page| blocks(&text(page)).into_iter().map(move |block| (page, block)));
        for (page, block) in typed {
            if NOT_REPLAYED.iter().any(|(start, _)| block.first_line().starts_with(start)) {
                continue;
            }
            replayed += 1;
            if let Err(difference) = replay(&mut shell, &block, &mut ids) {
                wrong.push(format!("{page}:{}: {difference}", block.line));
                break;
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n\n"));
    assert!(replayed > 10, "only {replayed} blocks were found");
}

fn replay(shell: &mut Shell, block: &Block, ids: &mut Ids) -> Result<(), String> {
    for step in &block.steps {
        let command = ids.translate(&step.command);
        let mut type_it = || {
            if command.starts_with("etcdctl watch ") {
                shell.run_until(&command, step.output.lines().count())
            } else {
                shell.run(&command)
            }
        };
        let mut output = type_it()?;
        // As the page on clusters says.
        let begun = Instant::now();
        while output.output.contains("unhealthy cluster") && begun.elapsed() < tests::TIMEOUT {
            output = type_it()?;
        }
        shell.wait_for_members(&command)?;
        match &step.output {
            _ if !block.has_output => {
                if output.status != 0 {
                    return Err(format!("`{command}` ended with {}:\n{}", output.status, output.output));
                }
            }
            expected if ids.matches(expected, &output.output) => {}
            expected => {
                return Err(format!("`{command}` printed\n{}\ninstead of\n{expected}", output.output));
            }
        }
    }
    Ok(())
}
