//! Replays the manual: types every block of README.md and of the pages in `docs/` into a shell, in the order
//! of the page, and compares the output with the page.
//!
//! A block of `console` has commands after `$ ` and their output. A block of `sh` is a script, in which every
//! command must succeed. Blocks that cannot run here are listed in [`NOT_REPLAYED`] with the reason. The
//! guides that need several machines or a service are executed by the suite `guides` instead.
//!
//! The pages use default ports, so each session runs in a network namespace of its own.

#![allow(clippy::unwrap_used)]

mod alerts;
mod dependencies;
mod links;
mod matching;
mod page;
mod reference;
mod shell;
mod wording;

use std::path::Path;
use std::sync::Mutex;
use std::time::Instant;

use matching::Ids;
use page::{Block, blocks};
use shell::Shell;

/// Blocks that are not replayed, by their first line.
const NOT_REPLAYED: &[(&str, &str)] = &[
    ("cargo run ", "builds; the member that it starts runs here already"),
    ("cargo install ", "builds, and changes the machine"),
    ("kubectl ", "needs Kubernetes; the suite `kubeadm` runs them"),
    ("helm upgrade ", "the same"),
    ("cairn check linearizability", "takes a minute; the suite `histories` has the like"),
    ("scripts/package image", "needs Kubernetes; the suite `kubeadm` installs the chart"),
    ("scripts/package wheel", "builds; the suite `wrappers` installs and runs the wheel"),
    ("go mod edit ", "needs a Go module"),
    ("TEST_ASSET_ETCD=", "needs a controller; crates/cairn/tests/dev.rs starts a member as envtest does"),
    ("go tool pprof ", "needs Go, and takes its time"),
    ("export ETCD=127.0.0.1:2379", "builds, and so do those below; the suite `recipes` runs them all"),
    ("discovery serve ", "the same"),
    ("python3 docs/recipes/", "the same"),
    ("lock accounts ", "the same"),
    ("ETCD=http://127.0.0.1:2379 docs/recipes/", "the same"),
    ("election office ", "the same"),
    ("cairn put balances/", "the same"),
    ("queue work ", "the same"),
];

const MEMBER: &str = "cairn 2> cairn.log &";

/// What is typed into one shell, in order: pages, and commands that bring about what the next page starts
/// from.
const SESSIONS: &[&[&str]] = &[
    &[MEMBER, "README.md"],
    &[MEMBER, "docs/README.zh.md"],
    &["docs/getting-started.md"],
    &[MEMBER, "docs/keys.md"],
    &[MEMBER, "docs/reference/http.md", "docs/reference/inspection.md"],
    &[
        "cairn --backup-url file:///srv/backups 2> cairn.log &",
        "cairn backup now && cairn snapshot save backup.db",
        "docs/reference/recovery.md",
        "docs/reference/proxies.md",
    ],
    &["docs/test-your-code.md"],
    &["cairn cert client root", "docs/reference/console.md"],
    &["docs/kubernetes.md", "docs/linearizability.md", "docs/recipes.md", "docs/reference/configuration.md"],
];

fn read(page: impl AsRef<Path>) -> String {
    std::fs::read_to_string(links::top().join(page)).unwrap()
}

#[test]
fn every_page_with_commands_is_in_a_session() {
    let guides = read("tests/machines/guides/pages.py");
    let mut listed = SESSIONS.concat();
    listed.extend(guides.split(":= Page(\"").skip(1).filter_map(|rest| rest.split('"').next()));
    for path in links::pages_in_docs().into_iter().filter(|path| !blocks(&read(path)).is_empty()) {
        let is_listed = listed.iter().any(|page| links::top().join(page) == path);
        assert!(is_listed, "{} has commands, but no test executes them", path.display());
    }
}

/// Code on the pages is part of a program that the suite `recipes` runs.
#[test]
fn code_on_the_pages_is_that_of_the_recipes() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let programs: String = [
        "go/discovery/main.go",
        "go/lock/main.go",
        "go/election/main.go",
        "go/transfer/main.go",
        "python/configuration.py",
        "python/schedule.py",
        "rust/queue.rs",
        "curl/lock.sh",
        "curl/put.sh",
    ]
    .map(|program| std::fs::read_to_string(docs.join("recipes").join(program)).unwrap())
    .concat();
    let mut found = 0;
    for block in read("docs/recipes.md").split("\n```").skip(1).step_by(2) {
        let (language, code) = block.split_once('\n').unwrap();
        if ["go", "python", "rust", "bash"].contains(&language) {
            found += 1;
            assert!(programs.contains(code), "the page shows what no recipe has:\n{code}");
        }
    }
    assert!(found >= 7, "only {found} pieces were found");
}

/// The examples of `cairn dev` and of embedding are parts of files that CI compiles or runs.
#[test]
fn code_on_the_pages_about_tests_is_that_of_the_examples() {
    let mut found = 0;
    for page in ["docs/test-your-code.md", "docs/reference/dev.md"] {
        let text = read(page);
        let parts: Vec<&str> = text.split("\n```").collect();
        for pair in parts.chunks_exact(2) {
            let (language, code) = pair[1].split_once('\n').unwrap();
            if ["go", "python", "rust"].contains(&language) {
                // The last link before the block leads to the file.
                let link = pair[0].rsplit_once("](").unwrap().1.split_once(')').unwrap().0;
                let example = read(Path::new(page).with_file_name(link));
                assert!(example.contains(code), "{link} does not contain:\n{code}");
                found += 1;
            }
        }
    }
    assert_eq!(found, 4);
}

#[test]
#[ignore = "needs root"]
fn every_block_of_the_pages_gives_the_shown_output() {
    // A session mostly waits, so two run at a time.
    let waiting = Mutex::new(SESSIONS.iter());
    let next = || waiting.lock().unwrap().next();
    let work = || std::iter::from_fn(next).map(|session| type_session(session)).collect::<Vec<_>>();
    let results = std::thread::scope(|scope| {
        let other = scope.spawn(work);
        [work(), other.join().unwrap()].concat()
    });
    let wrong: Vec<&str> =
        results.iter().filter_map(|result| Some(result.as_ref().err()?.as_str())).collect();
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n\n"));
    let replayed: usize = results.iter().flatten().sum();
    assert!(replayed > 25, "only {replayed} blocks were found");
}

/// Returns the number of blocks that were replayed, or the first difference.
fn type_session(session: &[&str]) -> Result<usize, String> {
    let mut shell = Shell::new();
    let mut ids = Ids::default();
    let mut replayed = 0;
    for item in session {
        if !links::is_page(Path::new(item)) {
            let output = shell.run(item)?;
            assert_eq!(output.status, 0, "`{item}`: {}", output.output);
            shell.wait_for_members(item)?;
            continue;
        }
        for block in blocks(&read(item)) {
            if !NOT_REPLAYED.iter().any(|(start, _)| block.first_line().starts_with(start)) {
                replay(&mut shell, &block, &mut ids)
                    .map_err(|error| format!("{item}:{}: {error}", block.line))?;
                replayed += 1;
            }
        }
    }
    Ok(replayed)
}

fn replay(shell: &mut Shell, block: &Block, ids: &mut Ids) -> Result<(), String> {
    for step in &block.steps {
        let command = ids.translate(&step.command);
        let mut type_it = || {
            if command.starts_with("cairn watch ") {
                shell.run_until(&command, step.output.lines().count())
            } else if block.has_output {
                shell.run(&command)
            } else {
                shell.run_script(&command)
            }
        };
        let mut output = type_it()?;
        // A change of the members is refused until they have been connected for five seconds.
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
