//! The shape of the workspace.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

pub(crate) fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

pub(crate) fn packages() -> Vec<Value> {
    let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1", "--manifest-path"];
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo).args(arguments).arg(top().join("Cargo.toml")).output().unwrap();
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

/// The first table under "Crates" in ARCHITECTURE.md lists the layers, from the highest to the lowest.
#[test]
fn no_crate_depends_on_a_higher_layer() {
    let page = std::fs::read_to_string(top().join("ARCHITECTURE.md")).unwrap();
    let (_, section) = page.split_once("\n## Crates\n").unwrap();
    let rows =
        section.lines().skip_while(|line| !line.starts_with("| `")).map_while(|line| line.split('`').nth(1));
    let crates = top().join("crates");
    let layers: Vec<PathBuf> = rows.map(|folder| crates.join(folder)).collect();
    let depth = |path: &Path| {
        let found = layers.iter().position(|layer| path.starts_with(layer));
        found.unwrap_or_else(|| panic!("{} is in no layer of ARCHITECTURE.md", path.display()))
    };
    let mut checked = 0;
    for package in packages() {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap());
        if !manifest.starts_with(&crates) {
            continue;
        }
        for dependency in package["dependencies"].as_array().unwrap() {
            // Tests may use any layer.
            if let Some(path) = dependency["path"].as_str().filter(|_| dependency["kind"] != "dev") {
                assert!(depth(manifest) <= depth(Path::new(path)), "{} depends on {path}", package["name"]);
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} dependencies were found");
}

/// The table in its `lib.rs` lists the layers. A module counts as one with the modules inside it.
#[test]
fn the_modules_of_ctl_have_layers_and_no_circle() {
    let source = top().join("crates/cli/ctl/src");
    let mut uses = BTreeSet::new();
    find_uses(&source, &[], &mut uses);
    assert!(uses.len() > 80, "only {} uses were found", uses.len());
    let table = std::fs::read_to_string(source.join("lib.rs")).unwrap();
    let depth = |layer: &str| table.find(&format!("//! | `{layer}` |")).expect(layer);
    for (user, used) in uses.iter().filter(|(user, _)| !user.contains("::")) {
        assert!(depth(user) < depth(used), "{user} uses {used}");
    }
    while !uses.is_empty() {
        let before = uses.clone();
        uses.retain(|(_, used)| before.iter().any(|(user, _)| user == used));
        assert!(uses.len() < before.len(), "these lead into a circle: {uses:#?}");
    }
}

/// Adds which module names which of its siblings, by a path that begins with `crate` or `super`.
fn find_uses(folder: &Path, parent: &[&str], uses: &mut BTreeSet<(String, String)>) {
    for file in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let module = [parent, &[file.file_stem().unwrap().to_str().unwrap()]].concat();
        if file.is_dir() {
            find_uses(&file, &module, uses);
            continue;
        }
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
            let rest = code[at..].trim_start_matches(|c: char| c.is_alphanumeric() || "_:".contains(c));
            let list = rest.strip_prefix('{').map_or("", |list| list.split(';').next().unwrap());
            for item in list.split(',') {
                let path = code[at..code.len() - rest.len()].to_owned() + item.trim_matches([' ', '\n', '}']);
                let mut used = module.clone();
                for name in path.split("::") {
                    match name {
                        "crate" => used.clear(),
                        "super" => _ = used.pop(),
                        _ => used.push(name),
                    }
                }
                if let Some(fork) = module.iter().zip(&used).position(|(one, other)| one != other) {
                    uses.insert((module[..=fork].join("::"), used[..=fork].join("::")));
                }
            }
        }
    }
}

/// `dist` inherits the levels that `release` gives to single crates, so none may be lower than its own.
#[test]
fn packages_are_fully_optimised() {
    let manifest = std::fs::read_to_string(top().join("Cargo.toml")).unwrap();
    let table = |name: &'static str| {
        let lines = manifest.lines().skip_while(move |line| *line != name).skip(1);
        lines
            .take_while(|line| !line.starts_with('['))
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
    };
    assert!(table("[profile.dist]").any(|line| line == "opt-level = 3"));
    assert!(table("[profile.release.package]").any(|line| line == "engine.opt-level = 3"));
    assert_eq!(table("[profile.release.package]").find(|line| !line.ends_with(".opt-level = 3")), None);
}

/// `cargo install --git` reads every manifest outside of hidden folders, and refuses to choose among packages
/// with binaries.
#[test]
fn the_repository_has_one_package_to_install() {
    let top = top();
    let packages = packages();
    let is_binary = |target: &Value| target["kind"] == serde_json::json!(["bin"]);
    let installable: Vec<&str> = packages
        .iter()
        .filter(|package| package["targets"].as_array().unwrap().iter().any(is_binary))
        .map(|package| package["name"].as_str().unwrap())
        .collect();
    assert_eq!(installable, ["cairn"]);

    let mut known: Vec<&str> =
        packages.iter().map(|package| package["manifest_path"].as_str().unwrap()).collect();
    let root = top.join("Cargo.toml");
    known.push(root.to_str().unwrap());
    known.sort_unstable();
    let mut found = Vec::new();
    find_manifests(&top, &mut found);
    found.sort_unstable();
    assert_eq!(found, known, "a manifest that is not of the workspace may have binaries too");
}

fn find_manifests(folder: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = entry.path();
        if name == "Cargo.toml" {
            found.push(path.to_str().unwrap().to_owned());
        } else if entry.file_type().unwrap().is_dir() && !name.starts_with('.') && name != "target" {
            find_manifests(&path, found);
        }
    }
}
