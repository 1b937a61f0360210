//! Lets Cairn's container image replace etcd's or Bitnami's image without other changes.
//!
//! Each image has implicit settings, which are lost when only the image's name is replaced. One is its
//! working directory. Bitnami's image also has a start script that supplies the data directory, the client
//! URLs and root's password. Cairn supplies the same settings, or refuses to start. Nothing here applies
//! outside of Cairn's image.

pub mod places;

use std::path::Path;

use datadir::Contents;
use places::Mounts;
use server::{PasswordSetup, RootPassword};

use super::Source;
use super::load::System;
use crate::flags::Given;
use crate::line::{Line, Program};
use crate::note::{Level, Note};

/// The variable that shows that the process runs in Cairn's image. The Containerfile sets it.
const MARKER: &str = "CAIRN_IMAGE";
/// The configuration file of Bitnami's image. Its script writes the variables `ETCD_CFG_*` into this file,
/// and passes the file to etcd.
const BITNAMI_FILE: &str = "/opt/bitnami/etcd/conf/etcd.yaml";
const PASSWORD: &str = "ETCD_ROOT_PASSWORD";
const PASSWORD_FILE: &str = "ETCD_ROOT_PASSWORD_FILE";
/// Bitnami's script requires either this variable or a password.
const NO_PASSWORD: &str = "ALLOW_NONE_AUTHENTICATION";

/// A container of Cairn's image.
pub(super) struct Container<'a> {
    /// The environment before cleaning, since quotes can be part of a password.
    env: &'a [(String, String)],
    /// Whether the container's command is `etcd`, which bypasses Bitnami's script.
    runs_etcd: bool,
    system: &'a System<'a>,
}

impl<'a> Container<'a> {
    /// Describes this container. Returns `None` outside of Cairn's image.
    pub(super) fn of(line: &Line, env: &'a [(String, String)], system: &'a System<'a>) -> Option<Self> {
        let runs_etcd = line.program == Program::Etcd;
        Some(Self { env, runs_etcd, system }).filter(|container| container.variable(MARKER).is_some())
    }

    /// Whether `variable` is one of the two password variables, which this module reads itself because they
    /// have no corresponding flag.
    pub(super) fn reads(variable: &str) -> bool {
        [PASSWORD, PASSWORD_FILE].contains(&variable)
    }

    /// True if a password is given, but has no effect because the container's command is `etcd`.
    pub(super) fn ignores_password(&self) -> bool {
        self.runs_etcd && self.env.iter().any(|(name, _)| Self::reads(name))
    }

    /// Adds to `given` the settings that the replaced image would have supplied, and returns the root
    /// password that it would have set. `source` is where the settings come from, and `found` is what
    /// `data_dir` contains.
    ///
    /// # Errors
    /// With these settings, the member could start with other data or less protection than under the replaced
    /// image.
    pub(super) fn complete(
        &self,
        given: &mut Given,
        source: Source,
        (data_dir, found): (&Path, Contents),
        notes: &mut Vec<Note>,
    ) -> Result<Option<RootPassword>, String> {
        let has_cfg_variables =
            self.env.iter().any(|(name, value)| name.starts_with("ETCD_CFG_") && !value.is_empty());
        if source != Source::File
            && !self.runs_etcd
            && (has_cfg_variables || (self.system.exists)(Path::new(BITNAMI_FILE)))
        {
            return Err(format!(
                "Cairn does not read {BITNAMI_FILE} or the ETCD_CFG_* variables of Bitnami's image; put all \
                 settings into a file, and pass it with --config-file"
            ));
        }
        notes.push(
            Note::new(Level::Info, "using the data directory").text("data-dir", &data_dir.to_string_lossy()),
        );
        if found.is_vacant() && self.is_yes("ETCD_START_FROM_SNAPSHOT") {
            return Err(
                "ETCD_START_FROM_SNAPSHOT is set and the data directory is empty, but Cairn does not \
                 restore a snapshot at startup; first run `cairn snapshot restore FILE --data-dir DIR`"
                    .to_owned(),
            );
        }
        // The facts from which the server decides whether and when it sets root's password.
        let setup = PasswordSetup {
            is_required: false,
            has_port: source == Source::File || given.has("listen-client-urls"),
            has_join: given.has("join"),
            joins_otherwise: given.has("replica-of") || given.text("initial-cluster-state") == "existing",
            allows_no_password: self.is_yes(NO_PASSWORD),
            may_be_etcds_image: ![places::CAIRN, places::BITNAMI_DATA]
                .iter()
                .any(|dir| data_dir.starts_with(dir)),
        };
        let password = if self.runs_etcd { None } else { self.password(setup)? };
        if self.ignores_password() {
            notes.push(Note::new(
                Level::Warn,
                "ETCD_ROOT_PASSWORD has no effect when the container's command is etcd, as in Bitnami's \
                 image",
            ));
        }
        // Like Bitnami's script, open the client port to the network if the operator allows access without a
        // password, or if the password will protect that port.
        let supplies_urls =
            setup.allows_no_password || password.is_some() && (setup.has_port || setup.opens_port());
        if source != Source::File && supplies_urls {
            for (name, url) in [
                ("listen-client-urls", "http://0.0.0.0:2379"),
                ("advertise-client-urls", "http://127.0.0.1:2379"),
            ] {
                // With --join, a member detects its address.
                if !given.has(name) && !given.has("join") {
                    given.put(name, Given::flag(name).parse(url)?);
                }
            }
        }
        if !given.has("listen-client-urls") {
            let message = "only clients within this container's network can connect; for a published port, add \
                           --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://127.0.0.1:2379";
            notes.push(Note::new(Level::Warn, message));
        }
        Ok(password)
    }

    /// Whether Bitnami's image would use its own data directory in place of the one in these settings.
    pub(super) fn may_use_bitnamis_directory(&self, given: &Given, source: Source) -> bool {
        let is_named = given.has("data-dir") && !given.text("data-dir").is_empty();
        !is_named || (source != Source::File && self.variable("ETCD_DATA_DIR").is_some())
    }

    /// A warning if the member's data directory or WAL directory is not on a mounted volume.
    pub(super) fn volume_warning(&self, member: &server::Config) -> Option<String> {
        let mounts = Mounts::read(self.system.read);
        let mut dirs = std::iter::once(&member.data_dir).chain(&member.wal_dir);
        let dir = dirs.find(|dir| mounts.is_on_volume(dir) == Some(false))?.display();
        Some(format!(
            "The directory {dir} is not on a volume, so its data will be lost when the container is \
             removed. Pause the container, save the directory with `docker cp`, and mount the copy at that \
             path in a new container."
        ))
    }

    /// Reads root's password from the file in `ETCD_ROOT_PASSWORD_FILE`, or else from `ETCD_ROOT_PASSWORD`.
    fn password(&self, setup: PasswordSetup) -> Result<Option<RootPassword>, String> {
        let password = match self.variable(PASSWORD_FILE) {
            Some(path) => {
                let bytes = (self.system.read)(Path::new(path)).map_err(|error| {
                    format!("{PASSWORD_FILE}: open {path}: {}", go_compat::system_words(&error))
                })?;
                Some(String::from_utf8_lossy(&bytes).into_owned())
            }
            None => self.env.iter().find(|(name, _)| name == PASSWORD).map(|(_, value)| value.clone()),
        };
        let line = password.as_deref().map(|text| text.trim_end_matches(['\r', '\n']));
        // With `ALLOW_NONE_AUTHENTICATION`, an empty password counts as no password. Otherwise
        // `RootPassword::new` checks it like any other.
        let password_to_set = line.filter(|line| !line.is_empty() || !self.is_yes(NO_PASSWORD));
        password_to_set
            .map(|text| RootPassword::new(text, setup))
            .transpose()
            .map_err(|why| format!("{PASSWORD}: {why}"))
    }

    /// The value of an environment variable, unless it is empty.
    fn variable(&self, wanted: &str) -> Option<&str> {
        self.env
            .iter()
            .find(|(name, value)| name == wanted && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    fn is_yes(&self, name: &str) -> bool {
        self.variable(name).is_some_and(|value| ["1", "yes", "true"].contains(&value.to_lowercase().as_str()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::path::absolute;

    use super::places::BITNAMI_DATA;
    use super::*;
    use crate::config::Config;
    use crate::config::load::{LoadOutcome, Loaded, load};

    /// The words are variables, a command line, `@VOLUME` and `+PATH` for what exists. A path that ends in
    /// `member` has the files of a member. Returns the log too.
    fn start(words: &str) -> (Option<Box<Config>>, String) {
        let marked = |mark: char| words.split(' ').filter_map(move |word| word.strip_prefix(mark));
        let (env, args): (Vec<&str>, Vec<&str>) = words
            .split(' ')
            .filter(|word| !word.starts_with(['@', '+']))
            .partition(|word| word.starts_with(char::is_uppercase));
        let env = env
            .iter()
            .filter_map(|word| word.split_once('='))
            .map(|(name, value)| (name.into(), value.into()));
        let files = Vec::from_iter(marked('+').flat_map(|path| {
            let below = if path.ends_with("member") {
                &["cairn.redb", "directory-ids", "wal/0.wal"][..]
            } else {
                &[""]
            };
            below.iter().map(move |name| absolute(path).expect(path).join(name))
        }));
        let names = |dir: &Path| {
            let below =
                files.iter().filter_map(|file| file.strip_prefix(absolute(dir).ok()?).ok()?.iter().next());
            Vec::from_iter(below.map(|name| name.to_string_lossy().into_owned()))
        };
        let system = System {
            listing: &|dir| {
                let [root, member, default_wal, wal] =
                    [dir.root(), dir.member(), &dir.member().join("wal"), dir.wal()].map(names);
                Ok(datadir::Listing { root, member, default_wal, wal, ..Default::default() })
            },
            read: &|path| match path.to_str() {
                Some("/proc/self/mounts") => {
                    let places = marked('@').chain(["/"]).map(|place| absolute(place).expect(place));
                    let places = places.map(|place| place.display().to_string().replace(' ', "\\040"));
                    Ok(places.flat_map(|place| format!("sda {place} ext4 rw 0 0\n").into_bytes()).collect())
                }
                Some("/password") => Ok(b"hunter2\n".into()),
                Some("/file") => Ok(b"name: a".into()),
                _ => Err(ErrorKind::NotFound.into()),
            },
            exists: &|path| marked('+').any(|existing| absolute(existing).expect(existing).starts_with(path)),
            ..System::EMPTY
        };
        let Loaded { notes, outcome } = load(
            &Line::read(&Vec::from_iter(args.into_iter().map(str::to_owned)), |_| false),
            &Vec::from_iter(env),
            &system,
        );
        match outcome {
            LoadOutcome::Serve(config) => (Some(config), format!("{notes:?}")),
            refusal => (None, format!("{notes:?} {refusal:?}")),
        }
    }

    fn in_image(words: &str) -> (Box<Config>, String) {
        let (config, log) = start(&format!("CAIRN_IMAGE=1 {words}"));
        (config.expect(&log), log)
    }

    #[test]
    fn the_data_is_where_the_replaced_image_has_it() {
        for (words, expected) in [
            ("cairn", "default.etcd"),
            ("cairn +default.etcd/member @/var/lib/etcd", "default.etcd"),
            ("cairn +/var/lib/etcd/default.etcd/member +default.etcd", "/var/lib/etcd/default.etcd"),
            ("cairn @. +/var/lib/etcd/default.etcd", "default.etcd"),
            ("cairn @. @/var/lib/etcd/certs", "default.etcd"),
            ("cairn @. +default.etcd @/var/lib/etcd", "default.etcd"),
            ("cairn --data-dir=d @. @/d", "/d"),
            ("ETCD_DATA_DIR=/d cairn @/d @/bitnami", "/d"),
            ("cairn @. @/var/lib/etcd", "/var/lib/etcd/default.etcd"),
            ("etcd --name=a +/a.etcd/member @/var/lib/etcd", "/a.etcd"),
            ("etcd --config-file=/file +/var/lib/etcd/a.etcd/member", "/var/lib/etcd/a.etcd"),
            ("etcd --data-dir=./d +/var/lib/etcd/d/member", "/var/lib/etcd/d"),
            ("etcd --data-dir=/d +/var/lib/etcd/d/member +/bitnami/etcd/data/member", "/d"),
            ("cairn @. @/bitnami", BITNAMI_DATA),
            ("cairn --config-file=/file +/bitnami/etcd/data/member", BITNAMI_DATA),
            ("ETCD_START_FROM_SNAPSHOT=yes cairn +/bitnami/etcd/data/member", BITNAMI_DATA),
            ("ETCD_DATA_DIR=/d cairn +/bitnami/etcd/data/member", BITNAMI_DATA),
            ("ETCD_DATA_DIR=/d cairn +/d/member +/bitnami/etcd/data/member", "/d"),
            ("ETCD_DATA_DIR=/d cairn +/d/member/ +/bitnami/etcd/data/member", BITNAMI_DATA),
            (
                "cairn +default.etcd/member/cairn.redb +/var/lib/etcd/default.etcd/member",
                "/var/lib/etcd/default.etcd",
            ),
            (
                "cairn +default.etcd/repair.json +/var/lib/etcd/default.etcd/member",
                "/var/lib/etcd/default.etcd",
            ),
            ("cairn @. +/default.etcd/.cairn-taking-over.aside", "/default.etcd"),
            ("cairn --wal-dir=w @. +/default.etcd/member/cairn.redb +/w/0.wal", "/default.etcd"),
            ("cairn --config-file=/file +/opt/bitnami/etcd/conf/etcd.yaml", "a.etcd"),
        ] {
            assert_eq!(in_image(words).0.member.data_dir, absolute(expected).expect(expected), "{words}");
        }
        let (config, _) = in_image("etcd --wal-dir=w @/var/lib/etcd");
        assert_eq!(config.member.wal_dir, Some("/var/lib/etcd/w".into()));
    }

    #[test]
    fn a_directory_on_no_volume_gets_a_warning() {
        for (words, expected) in [
            ("cairn @.", None),
            ("cairn --data-dir=/d/sub --wal-dir=w @/d @.", None),
            ("cairn --data-dir=/dd @/d", Some("/dd")),
            ("cairn --wal-dir=/w @.", Some("/w")),
            ("cairn @. +/var/lib/etcd/default.etcd/member", Some("/var/lib/etcd/default.etcd")),
        ] {
            let (config, log) = in_image(words);
            let warning = config.member.volume_warning.unwrap_or_default();
            assert_eq!(warning.split(' ').nth(2), expected, "{words}");
            assert!(log.contains(&warning) && !start(words).1.contains("not on a volume"), "{words}");
        }
    }

    #[test]
    fn unsupported_bitnami_settings_are_refused_only_in_the_image() {
        assert!(start("CAIRN_IMAGE=1 ETCD_CFG_NAME=a etcd +/opt/bitnami/etcd/conf/etcd.yaml").0.is_some());
        for (words, expected) in [
            ("cairn +default.etcd/member +/var/lib/etcd/default.etcd/member", "with --data-dir"),
            ("cairn +/opt/bitnami/etcd/conf/etcd.yaml", "with --config-file"),
            ("ETCD_CFG_DATA_DIR=/d cairn", "with --config-file"),
            ("ETCD_START_FROM_SNAPSHOT=Yes cairn", "snapshot restore"),
            ("ETCD_START_FROM_SNAPSHOT=Yes cairn +default.etcd/member/cairn.redb", "snapshot restore"),
            ("ETCD_ROOT_PASSWORD= cairn", "1 to 72 bytes"),
            ("ETCD_ROOT_PASSWORD_FILE=/missing cairn", "open /missing"),
        ] {
            let (config, log) = start(&format!("CAIRN_IMAGE=1 {words}"));
            assert!(config.is_none() && log.contains(expected), "{words}: {log}");
            assert!(start(words).0.is_some(), "{words}");
        }
    }

    #[test]
    fn the_refusal_of_a_misread_line_warns_of_a_password_that_was_ignored() {
        let line = "CAIRN_IMAGE=1 cairn --data-dir=/d/etcd +/var/lib/etcd/default.etcd/member";
        for (words, warns) in [(line.to_owned(), false), (format!("ETCD_ROOT_PASSWORD=hunter2 {line}"), true)]
        {
            let (config, log) = start(&words);
            assert!(config.is_none() && log.contains("`--data-dir /var/lib/etcd/default.etcd`"), "{log}");
            assert_eq!(log.contains("ETCD_ROOT_PASSWORD can then take effect"), warns, "{log}");
        }
    }

    #[test]
    fn bitnamis_variables_set_the_password_and_open_the_port() {
        for (words, password, host) in [
            ("cairn", "", "localhost"),
            ("ALLOW_NONE_AUTHENTICATION=yes ETCD_ROOT_PASSWORD= cairn", "", "0.0.0.0"),
            ("ALLOW_NONE_AUTHENTICATION=yes ETCD_ROOT_PASSWORD=hunter2 cairn", "hunter2", "0.0.0.0"),
            ("ETCD_ROOT_PASSWORD=other ETCD_ROOT_PASSWORD_FILE=/password cairn", "hunter2", "0.0.0.0"),
            (
                "ETCD_ROOT_PASSWORD=hunter2 cairn --listen-client-urls=http://10.0.0.1:1",
                "hunter2",
                "10.0.0.1",
            ),
            ("ETCD_ROOT_PASSWORD=hunter2 cairn +/bitnami/etcd/data/member", "hunter2", "0.0.0.0"),
            ("ETCD_ROOT_PASSWORD=hunter2 cairn --data-dir=/var/lib/cairn/data", "hunter2", "0.0.0.0"),
            ("ETCD_ROOT_PASSWORD=hunter2 cairn --data-dir=/var/lib/etcd", "hunter2", "0.0.0.0"),
            ("ETCD_ROOT_PASSWORD=hunter2 cairn --log-outputs=/log/etcd", "hunter2", "0.0.0.0"),
            (
                "ETCD_ROOT_PASSWORD=hunter2 cairn --log-outputs=/log/etcd +default.etcd/member",
                "hunter2",
                "0.0.0.0",
            ),
            ("ETCD_ROOT_PASSWORD=hunter2 ETCD_INITIAL_CLUSTER_STATE=existing cairn", "hunter2", "0.0.0.0"),
            ("ETCD_ROOT_PASSWORD=hunter2 etcd", "", "localhost"),
            ("ETCD_ROOT_PASSWORD=hunter2 /bin/etcd +/default.etcd/member", "", "localhost"),
        ] {
            let (config, log) = in_image(words);
            let setup = config.member.root_password.as_ref().map(|found| found.setup).unwrap_or_default();
            assert_eq!(config.member.root_password, RootPassword::new(password, setup).ok(), "{words}");
            if !password.is_empty() {
                assert_eq!(setup.opens_port(), host == "0.0.0.0" && !words.contains(NO_PASSWORD), "{words}");
                assert_eq!(setup.joins_otherwise, words.contains("existing"), "{words}");
            }
            assert_eq!(config.listen_client_urls[0].host, host, "{words}");
            assert_eq!(log.contains("add --listen-client-urls"), host == "localhost", "{words}");
            assert!(!log.contains("hunter2") && !log.contains("unrecognized"), "{log}");
        }
    }
}
