//! Derives a machine's settings, and checks them with the server's parser. Each error and warning names its
//! file and line.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use settings::config::load::{LoadOutcome, System, load};
use settings::flags::{self, FLAGS, Flag, nearest::nearest};
use settings::invalid::Invalid;
use settings::line::Line;
use settings::note::Ignored;

use super::texts::{BACKUP_KEY, BACKUP_URL, HEADER, JOIN, OWN_LINES};
use super::{Files, Folder, SETTINGS, named_files};
use crate::env_file::{self, Assignment, Variables, assignments, value};
use crate::files::{self, SHARED, read};

/// Rewrites shell syntax that systemd would misread, such as `export` and trailing comments. An error names
/// `file` and the line.
pub(super) fn corrected(file: &Path, text: &str) -> Result<String, String> {
    env_file::corrected(text).map_err(|(line, why)| format!("{}, line {line}: {why}", file.display()))
}

/// The assignments that the operator has written for a machine, each with its file and line number as text.
struct Lines(Vec<(String, Assignment)>);

impl Lines {
    /// Prefixes a complaint's message with a file and line: those of the last assignment to the first of the
    /// complaint's variables that the operator has set.
    fn place(&self, host: &str, (variables, message): &Complaint) -> String {
        match variables.iter().find_map(|name| self.0.iter().rfind(|(_, one)| one.name == *name)) {
            Some((place, _)) => format!("{place}: {message}"),
            None => format!("{SHARED} or {host}/{SETTINGS}: {message}"),
        }
    }
}

/// The variables that a message is about, and the message.
type Complaint = (Vec<String>, String);

/// Returns the `cairn.env` of `host`, together with the files of the folder that its settings name. The
/// *shared* settings are those in `cluster.env`. In `cairn.env`, the generated lines `before` precede them
/// and the generated lines `after` follow them.
pub(super) fn machine(
    folder: &Folder,
    host: &str,
    hosts: &[String],
    [before, after]: &[String; 2],
    warnings: &mut BTreeSet<String>,
) -> Result<Files, String> {
    let shared_file = folder.dir.join(SHARED);
    let own_file = folder.dir.join(host).join(SETTINGS);
    // The machine's `cairn.env` as the folder has it so far.
    let earlier = read(&own_file)?;
    // The comment line `OWN_LINES` separates the generated part, which begins with `HEADER`, from the lines
    // that the operator has added.
    let (generated, own) = earlier.split_once(OWN_LINES).unwrap_or(("", &earlier));
    if own.contains(HEADER) {
        return Err(format!(
            "{} has lost the comment that ends its generated part, so the old generated settings would \
             override {SHARED}. Delete all lines from that file except those that you added",
            own_file.display()
        ));
    }
    // Empty lines replace the generated part, so that errors have the line numbers of the real file.
    let own = "\n".repeat(generated.matches('\n').count()) + own;
    let mut shared = corrected(&shared_file, &format!("{}\n", folder.shared.0.trim_end()))?;
    let corrected_own = corrected(&own_file, &own)?;
    // Only a standby has generated lines `after` the shared ones. The shared `ETCD_JOIN` lists the members,
    // which a standby must not join, so that assignment is removed for a standby.
    for one in assignments(&shared).into_iter().rev().filter(|one| one.name == JOIN && !after.is_empty()) {
        shared.replace_range(one.span, "");
    }
    let text = format!("{before}{shared}\n{after}{OWN_LINES}\n{}", corrected_own.trim_start());
    let (variables, earlier) = (env_file::variables(&text), env_file::variables(&earlier));
    let lines = [(&shared_file, &folder.shared.0), (&own_file, &own)].into_iter().flat_map(|(file, text)| {
        assignments(text).into_iter().map(move |one| (format!("{}, line {}", file.display(), one.line), one))
    });
    let lines = Lines(lines.collect());

    // These are the variables as systemd would read them without the correction, that is, without the lines
    // that begin with `export`.
    let mut unexported = env_file::variables(&format!("{}\n{own}", folder.shared.0));
    unexported.entry("ETCD_DATA_DIR".to_owned()).or_insert("/var/lib/cairn".to_owned());
    for (place, Assignment { name, .. }) in lines.0.iter().filter(|(_, one)| one.is_exported) {
        let locates_data = ["ETCD_DATA_DIR", "ETCD_WAL_DIR", "ETCD_CONFIG_FILE"].contains(&name.as_str());
        if locates_data && value(&variables, name) != value(&unexported, name) {
            return Err(format!(
                "{place}: systemd ignores lines that begin with `export`, but Cairn removes that word, so \
                 {name} would now take effect and could change the location of the data. Delete the line. If \
                 the machine has never been started, delete only the word `export`"
            ));
        } else if !earlier.is_empty() && variables.get(name) != earlier.get(name) {
            warnings.insert(format!(
                "{place}: {name} now takes effect: Cairn removes the word `export`, which would make systemd \
                 ignore the line"
            ));
        }
    }

    let mut files = Files::from([(SETTINGS.to_owned(), text.into_bytes())]);
    let mut keys = Vec::new();
    // The files in `ISSUED` come from the CAs, and are added later.
    for (name, file) in named_files(&variables).filter(|(_, file)| !files::ISSUED.contains(file)) {
        // All machines need the same backup key, so it is also looked for in the other machines' directories.
        let holders = hosts.iter().filter(|other| *other == host || name == BACKUP_KEY);
        let mut places = Vec::from_iter(holders.map(|other| folder.dir.join(other).join(file)));
        places.insert(0, folder.dir.join(file));
        places.retain(|place| place.is_file());
        let Some(source) = places.first() else {
            let message = format!(
                "{name} refers to the file {file}, which is not in the cluster folder. Put the file beside \
                 {SHARED}"
            );
            warnings.insert(lines.place(host, &(vec![name.to_owned()], message)));
            continue;
        };
        let bytes = files::bytes(source)?;
        if name == BACKUP_KEY {
            let differs = |place: &&PathBuf| {
                files::bytes(place).is_ok_and(|other| other.trim_ascii_end() != bytes.trim_ascii_end())
            };
            if let Some(other) = places.iter().find(differs) {
                let one = source.display();
                let other = other.display();
                return Err(format!(
                    "the backup keys {one} and {other} differ, but all machines need the same key. Give a \
                     new key a new file name, since existing backups need the old key"
                ));
            }
            keys.push(source.display().to_string());
        }
        files.insert(file.to_owned(), bytes);
    }
    // The server's parser opens the backup keys and the bucket, but runs here and not on the machine. So it
    // gets the keys' paths in the folder, or `cluster.env` as a placeholder if no key was found. A bucket's
    // URL is replaced by a local one.
    let mut local = variables.clone();
    if !value(&variables, BACKUP_KEY).is_empty() {
        let keys = if keys.is_empty() { shared_file.display().to_string() } else { keys.join(",") };
        local.insert(BACKUP_KEY.to_owned(), keys);
    }
    if matches!(value(&variables, BACKUP_URL).split_once("://"), Some(("s3" | "gs" | "az", _))) {
        local.insert(BACKUP_URL.to_owned(), "file:///bucket".to_owned());
    }
    let complaints = parse(host, local, &files).map_err(|why| lines.place(host, &why))?;
    warnings.extend(complaints.iter().map(|why| lines.place(host, why)));
    Ok(files)
}

/// Runs the server's parser, and returns its warnings about variables without an effect.
fn parse(host: &str, mut variables: Variables, files: &Files) -> Result<Vec<Complaint>, Complaint> {
    variables.retain(|_, value| !value.is_empty());
    // On the machine, the systemd unit sets these variables.
    for name in ["ETCD_DATA_DIR", "HOME"] {
        variables.entry(name.to_owned()).or_insert("/var/lib/cairn".to_owned());
    }
    let lacks_file = Cell::new(false);
    let read = |path: &Path| {
        let found = path.strip_prefix("/etc/cairn").ok().and_then(|name| files.get(name.to_str()?));
        lacks_file.set(found.is_none());
        found.cloned().ok_or(std::io::ErrorKind::NotFound.into())
    };
    let system = System { read: &read, is_own_host: &|other| other == host, ..System::EMPTY };
    let loaded = load(&Line::read(&["cairn".to_owned()], |_| false), &Vec::from_iter(variables), &system);
    // A refusal for a missing file is ignored, because the file may exist on the machine.
    if let LoadOutcome::Refuse(Invalid { flags, message }) = loaded.outcome
        && !lacks_file.get()
    {
        return Err((flags.into_iter().map(flags::variable).collect(), message));
    }
    let known = Vec::from_iter(FLAGS.iter().map(Flag::variable));
    let complain = |Ignored { setting, reason }| {
        let message = match (reason, nearest(&setting, known.iter().map(String::as_str))) {
            (Some(why), _) => format!("{setting} has no effect, since {why}"),
            (None, Some(meant)) => format!("{setting} is unknown, and has no effect. Did you mean {meant}?"),
            (None, None) => format!("{setting} is unknown, and has no effect"),
        };
        (vec![setting], message)
    };
    Ok(loaded.notes.into_iter().filter_map(|note| note.ignored).map(complain).collect())
}
