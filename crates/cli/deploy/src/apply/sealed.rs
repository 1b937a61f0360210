//! Compares the settings and files of a machine with those of the folder, although the machine never prints a
//! secret.
//!
//! `remote/sealed.sh` *seals* each variable and file: it prints only a keyed digest, with a key that is new
//! for each run and travels only to the machine. It also prints the few values that are known to be harmless.
//! [`Seal::open`] replaces each digest by the known value that has this digest. A digest that matches no
//! known value stays, as a placeholder for the value. For a file, the sealed value is its *plain digest*,
//! which is computed without the key.

use std::collections::BTreeMap;

use super::facts::{Goal, SECRET, secrets};
use super::observe::text;
use crate::env_file::{Variables, value};
use crate::files::{digest, random};
use crate::folder::{Files, uncounted};

pub(super) struct Seal {
    pub key: String,
    /// The names of the variables that are left out of the digest of the settings as a whole.
    pub uncounted: Vec<&'static str>,
    /// The values and plain digests of the folder, by their keyed digest.
    known: BTreeMap<String, String>,
}

/// The parts of a machine's facts that could be secret.
#[derive(Default)]
pub(super) struct Report {
    /// The variables in `cairn.env`.
    pub file: Variables,
    /// The variables that the unit sets before `cairn.env`, and those that it sets after it.
    pub unit_variables: [Variables; 2],
    /// The environment of the running server.
    pub process: Variables,
    /// The plain digests of the files, by name.
    pub digests: BTreeMap<String, String>,
    /// The plain digest of the settings as a whole.
    pub settings: String,
}

impl Seal {
    pub(super) fn new(goal: &Goal) -> Result<Seal, String> {
        let uncounted = uncounted(goal.history.is_complete).to_vec();
        let seal = Seal { key: random(4)?, uncounted, known: BTreeMap::new() };
        let mut known = BTreeMap::new();
        for config in goal.configs.values() {
            let pairs = config.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let secrets = secrets(value(&config.variables, SECRET)).map(|secret| (SECRET, secret));
            known.extend(pairs.chain(secrets).map(|(name, value)| seal.variable(name, value)));
        }
        let files = goal.configs.values().flat_map(|config| config.digests.values());
        known.extend(
            files.chain(goal.history.written.values().flatten()).map(|plain| (seal.of(plain), plain.clone())),
        );
        Ok(Seal { known, ..seal })
    }

    /// The keyed digest of a text.
    fn of(&self, text: &str) -> String {
        digest(format!("{}{text}", self.key).as_bytes())
    }

    /// The keyed digest of a variable's assignment, and its value.
    fn variable(&self, name: &str, value: &str) -> (String, String) {
        (self.of(&format!("{name}={value}\0")), value.to_owned())
    }

    /// Decodes `found`, the output of the script, which consists of named sections. The section `digests` has
    /// a line for each sealed item, with the keyed digest and a label. The label is `SOURCE.NAME` for a
    /// variable, `content.N` for the Nth file in the section `names`, or `settings`. `SOURCE` is where the
    /// variable is set: `file` (`cairn.env`), `before` or `after` (the unit), or `process`.
    pub(super) fn open(&self, found: &Files) -> Report {
        let [digests, names, harmless] = ["digests", "names", "harmless"].map(|name| text(found, name));
        let digests = BTreeMap::from_iter(
            digests.lines().filter_map(|line| line.split_once("  ")).map(|(digest, label)| (label, digest)),
        );
        let harmless = harmless.split('\0').filter_map(|pair| pair.split_once('='));
        let harmless = BTreeMap::from_iter(harmless.map(|(name, value)| self.variable(name, value)));
        // Returns the value with this digest: one of the folder's values, a harmless one, or the empty
        // string.
        let known = |name: &str, digest: &str| match self.known.get(digest).or(harmless.get(digest)) {
            None => (self.variable(name, "").0 == digest).then(String::new),
            value => value.cloned(),
        };
        let opened = |name: &str, digest: &str| known(name, digest).unwrap_or(digest.to_owned());
        // Returns the digests whose label has a prefix, each with the rest of its label.
        let with_prefix = |prefix: String| {
            Vec::from_iter(
                digests.iter().filter_map(|(label, digest)| Some((label.strip_prefix(&prefix)?, *digest))),
            )
        };
        let variables = |source: &str| {
            let all = with_prefix(format!("{source}.")).into_iter().filter(|(name, _)| !name.contains('.'));
            Variables::from_iter(all.map(|(name, digest)| {
                // A list of secrets also has a digest for each item, labeled `SOURCE.NAME.N`, so that the
                // known items of an unknown list are recognized.
                let value = known(name, digest).unwrap_or_else(|| {
                    match &with_prefix(format!("{source}.{name}."))[..] {
                        [] => digest.to_owned(),
                        items => {
                            Vec::from_iter(items.iter().map(|(_, digest)| opened(name, digest))).join(",")
                        }
                    }
                });
                (name.to_owned(), value)
            }))
        };
        let plain = |label: &str| digests.get(label).map(|digest| opened("", digest));
        let files = names.split_terminator('\0').enumerate();
        Report {
            file: variables("file"),
            unit_variables: ["before", "after"].map(variables),
            process: variables("process"),
            digests: files
                .filter_map(|(at, name)| Some((name.to_owned(), plain(&format!("content.{at}"))?)))
                .collect(),
            settings: plain("settings").unwrap_or_default(),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::process::Command;

    use super::*;
    use crate::apply::facts::Config;
    use crate::apply::observe::decoded;
    use crate::env_file::variables;
    use crate::folder::settings_digest;

    /// Runs the real script on a `cairn.env`, and on a process with its variables. Returns the report, and
    /// all that the script has printed.
    fn report(shell: &str, text: &str, folder: Variables) -> (Report, String) {
        let work = tempfile::tempdir().unwrap();
        let mut goal = Goal::default();
        goal.history.written.insert("m".into(), [settings_digest(&folder, false)].into());
        goal.configs.insert("m".into(), Config { variables: folder, ..Config::default() });
        let seal = Seal::new(&goal).unwrap();
        let environment =
            String::from_iter(variables(text).iter().map(|(name, value)| format!("{name}={value}\0")));
        for (name, text) in [("cairn.env", text), ("environ", &environment), ("a 'key", "sesame")] {
            std::fs::write(work.path().join(name), text).unwrap();
        }
        let calls = r#"set -e; work=$PWD; begin_report "$0"; seal_files ./a* ./missing; seal_settings file cairn.env
            seal_process environ; seal_unit 'ETCD_DATA_DIR=/a "ETCD_WAL_DIR=/b \"c" KEY=sesame'; end_report "$@""#;
        let script = format!("{}{calls}", include_str!("remote/sealed.sh"));
        let mut command = Command::new(shell);
        command.args(["-c", &script, &seal.key]).args(&seal.uncounted).env("LC_ALL", "C").current_dir(&work);
        let output = command.output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{text:?}: {output:?}");
        let found = decoded(&String::from_utf8(output.stdout).unwrap());
        (seal.open(&found), String::from_iter(found.keys().map(|name| super::text(&found, name))))
    }

    #[test]
    fn the_remote_script_parses_settings_alike_and_prints_no_secret() {
        let starts = ["A", " B_1\t", "export C", "#D", "ETCD_JOIN", "ETCD_BACKUP_URL", SECRET];
        let pieces = [
            "-sesame", "'", "\"", "\\", "\n", "\r", " ", "\t", "#", "$", "`", "Ё", "=", ",", "*", "[", ":",
            "%s",
        ];
        testkit::seeds::each(0..400, |seed| {
            let random = &mut testkit::Random::new(seed);
            let text = String::from_iter((0..12).map(|_| {
                let value = String::from_iter((0..random.below(7)).map(|_| random.pick(&pieces)));
                format!("{}{}={value}\n", random.pick(&starts), random.pick(&["", "", "2", "3"]))
            }));
            let shell = random.pick(&["sh", "bash"]);
            let expected = variables(&text);
            let (report, printed) = report(shell, &text, expected.clone());
            assert_eq!((&report.file, &report.process), (&expected, &expected), "{shell}: {text:?}");
            assert_eq!(report.settings, settings_digest(&expected, false), "{shell}: {text:?}");
            assert!(!printed.contains("sesame") && !printed.contains(&report.settings), "{printed}");
        });
    }

    #[test]
    fn unknown_values_get_a_new_placeholder_in_each_run() {
        let text = "ETCD_CLUSTER_SECRET='sesame1, sesame2'\nKEY=sesame\nEMPTY=\nETCD_BACKUP_URL=s3://a:sesame@b\nFILE=/etc/cairn/c";
        let [(one, printed), (other, _)] =
            [(); 2].map(|()| report("sh", text, variables("ETCD_CLUSTER_SECRET=sesame3,sesame2")));
        assert!(!printed.contains("sesame") && !printed.contains(&digest(b"sesame")), "{printed}");
        assert!(one.file == one.process && one.file["KEY"] == one.unit_variables[0]["KEY"]);
        assert!(one.file["KEY"] != other.file["KEY"] && one.digests["a 'key"] != other.digests["a 'key"]);
        assert_eq!(
            Vec::from_iter(secrets(&one.file[SECRET]).map(|secret| secret == "sesame2")),
            [false, true]
        );
        assert_eq!(
            [&one.file["EMPTY"], &one.file["FILE"], &one.unit_variables[0]["ETCD_WAL_DIR"]],
            ["", "/etc/cairn/c", "/b \"c"]
        );
    }
}
