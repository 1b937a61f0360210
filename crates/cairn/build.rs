//! Sets the commit for `--version`: `CAIRN_COMMIT` if set, as for packages and images built without a
//! repository, else the output of git for this repository.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    println!("cargo::rerun-if-changed=build.rs");
    let given = std::env::var("CAIRN_COMMIT").ok().filter(|commit| !commit.trim().is_empty());
    let commit = given.or_else(|| {
        // The sources may be unpacked inside another repository, which does not track them.
        git(&["ls-files", "--error-unmatch", "build.rs"])?;
        // This file changes with each commit and checkout.
        println!(
            "cargo::rerun-if-changed={}",
            git(&["rev-parse", "--path-format=absolute", "--git-path", "logs/HEAD"])?
        );
        git(&["rev-parse", "--short=9", "HEAD"])
    });
    println!("cargo::rustc-env=CAIRN_COMMIT={}", commit.as_deref().unwrap_or("none").trim());
}

/// The output of git; None if it fails or is not installed.
fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
