//! Checks that Cargo resolves the dependency lines that the pages about Cairn's crates show.

use std::fs;
use std::process::Command;

use crate::links::top;
use crate::read;

#[test]
fn a_project_beside_the_checkout_gets_the_crates_of_each_page() {
    for (page, package) in [
        ("crates/raft/README.md", "cairn-raft"),
        ("crates/raft-io/README.md", "cairn-raft-io"),
        ("docs/reference/dev.md", "embed"),
    ] {
        let text = read(page);
        assert!(!text.contains("cargo add"), "{page}: no registry has these crates");
        let blocks = Vec::from_iter(text.split("\n```").filter_map(|block| block.strip_prefix("toml\n")));
        assert!(!blocks.is_empty(), "{page} shows no dependency");
        for block in blocks {
            let directory = tempfile::tempdir().unwrap();
            let project = directory.path().join("project");
            std::os::unix::fs::symlink(top(), directory.path().join("cairn")).unwrap();
            fs::create_dir_all(project.join("src")).unwrap();
            fs::write(project.join("src/lib.rs"), "").unwrap();
            let manifest = format!("[package]\nname = \"project\"\nedition = \"2024\"\n{block}");
            fs::write(project.join("Cargo.toml"), manifest).unwrap();
            // These versions need no download.
            fs::copy(top().join("Cargo.lock"), project.join("Cargo.lock")).unwrap();
            let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
            let output =
                cargo.args(["tree", "--offline", "--depth=1"]).current_dir(&project).output().unwrap();
            let [tree, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
            assert!(tree.contains(&format!(" {package} v")), "{page}: {tree}{error}");
        }
    }
}
