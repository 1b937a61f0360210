//! The search for planted bugs.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

/// The error of a build without planted bugs.
pub const NOT_BUILT: &str = "the bugs are not in this build: it needs `--features planted`";

/// The output of a hunt in which all seeds have passed.
pub const NOTHING: &str = "no seed has failed";

/// Prints what a hunt from the seed `first` has found. False if that is nothing.
pub fn print(first: u64, found: Option<(u64, String)>) -> bool {
    match &found {
        Some((seeds, what)) => {
            println!("found at seed {}: {}", first + seeds - 1, what.lines().next().unwrap_or_default());
        }
        None => println!("{NOTHING}"),
    }
    found.is_some()
}

/// The find in the output of a hunt, if `control` shows that its seed passes without the bug.
pub fn confirmed(output: &str, control: impl FnOnce(&str) -> String) -> Result<String, String> {
    let find = output.lines().find_map(|line| line.strip_prefix("found at seed ")?.split_once(':'));
    let (seed, what) = find.ok_or("NOT FOUND")?;
    match control(seed).lines().any(|line| line == NOTHING) {
        true => Ok(format!("found at seed {seed}:{what}")),
        false => Err(format!("NOT FOUND: seed {seed} also fails without the bug")),
    }
}

/// Checks the value of `PLANTED`. A run in which it planted nothing would pass, and seem to have missed the
/// bug.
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

/// Searches for planted bugs, each in a process of its own that hunts with its arguments. Prints at which
/// seed each was found. A find counts only if its seed passes without the bug.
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
        let run = |planted: &str, more: &[&str]| {
            let mut command = Command::new(&program);
            let output =
                command.args(&arguments).args(more).env("PLANTED", planted).stderr(Stdio::null()).output();
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
        };
        let found = confirmed(&run(name, &[]), |seed| run("", &["--from", seed, "--seeds", "1"]));
        missed += u64::from(found.is_err());
        println!("{name}: {what}");
        println!("    {}", found.unwrap_or_else(|why| why).chars().take(160).collect::<String>());
    }
    println!("{missed} not found");
    missed == 0
}
