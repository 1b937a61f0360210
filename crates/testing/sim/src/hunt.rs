//! The search for planted bugs.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

/// The error of a build without planted bugs.
pub const NOT_BUILT: &str = "the bugs are not in this build: it needs `--features planted`";

/// Prints what a hunt has found. False if that is nothing.
pub fn print(found: Option<(u64, String)>) -> bool {
    if let Some((seeds, what)) = &found {
        println!("found within {seeds} seeds: {}", what.lines().next().unwrap_or_default());
    }
    found.is_some()
}

/// Checks the value of `PLANTED`. A run in which it planted nothing would pass, and seem to have missed the bug.
pub fn check_planted(name: &str) -> Result<(), String> {
    let of_clusters = crate::cluster::seeds::PLANTED.iter().map(|bug| bug.0);
    let of_raft = crate::core::PLANTED.iter().map(|bug| bug.0);
    check(name, of_clusters.chain(of_raft))?;
    if cfg!(feature = "planted") { Ok(()) } else { Err(NOT_BUILT.to_owned()) }
}

fn check<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Result<(), String> {
    let known: BTreeSet<&str> = known.collect();
    if known.contains(name) {
        return Ok(());
    }
    Err(format!("no such planted bug: {name}; there are {}", Vec::from_iter(known).join(", ")))
}

/// Searches for planted bugs, each in a process of its own that hunts with its arguments. Prints within how many seeds
/// each was found.
pub fn search<'a>(bugs: impl Iterator<Item = (&'a str, &'a str, Vec<&'a str>)>, only: Option<&str>) -> bool {
    let bugs: Vec<_> = bugs.collect();
    if let Some(name) = only
        && let Err(error) = check(name, bugs.iter().map(|bug| bug.0))
    {
        eprintln!("{error}");
        return false;
    }
    if !cfg!(feature = "planted") {
        println!("{NOT_BUILT}");
        return false;
    }
    let Ok(program) = std::env::current_exe() else { return false };
    let mut missed = 0;
    for (name, what, arguments) in bugs.into_iter().filter(|(name, ..)| only.is_none_or(|only| only == *name))
    {
        let output =
            Command::new(&program).args(arguments).env("PLANTED", name).stderr(Stdio::null()).output();
        let text =
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        let found = text.lines().find(|line| line.starts_with("found"));
        missed += u64::from(found.is_none());
        println!("{name}: {what}");
        println!("    {}", found.unwrap_or("NOT FOUND").chars().take(160).collect::<String>());
    }
    println!("{missed} not found");
    missed == 0
}
