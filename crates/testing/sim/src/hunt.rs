//! The search for planted bugs.

use std::process::{Command, Stdio};

/// Prints what a hunt has found. False if that is nothing.
pub fn print(found: Option<(u64, String)>) -> bool {
    if let Some((seeds, what)) = &found {
        println!("found within {seeds} seeds: {}", what.lines().next().unwrap_or_default());
    }
    found.is_some()
}

/// Searches for planted bugs, each in a process of its own that hunts with its arguments. Prints within how many seeds
/// each was found.
pub fn search<'a>(bugs: impl Iterator<Item = (&'a str, &'a str, Vec<&'a str>)>, only: Option<&str>) -> bool {
    if !cfg!(feature = "planted") {
        println!("the bugs are not in this build: it needs `--features planted`");
        return false;
    }
    let Ok(program) = std::env::current_exe() else { return false };
    let mut missed = 0;
    for (name, what, arguments) in bugs.filter(|(name, ..)| only.is_none_or(|only| only == *name)) {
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
