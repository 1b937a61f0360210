//! Determines which of the binary's programs a command line calls. No other code inspects the program's name.

use std::path::Path;

/// The programs in the binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// The server and all commands. Any unknown name selects this program.
    Cairn,
    /// The server and Cairn's own commands, without etcdctl's.
    Etcd,
    /// etcdctl. The name may have a suffix, as in `etcdctl-3.7`.
    Etcdctl,
    /// etcdutl. The name may have a suffix.
    Etcdutl,
}

impl Program {
    fn named(path: &str) -> Option<Program> {
        match Path::new(path).file_name()?.to_str()? {
            "cairn" => Some(Program::Cairn),
            "etcd" => Some(Program::Etcd),
            name if name.starts_with("etcdctl") => Some(Program::Etcdctl),
            name if name.starts_with("etcdutl") => Some(Program::Etcdutl),
            _ => None,
        }
    }

    fn is_server(&self) -> bool {
        matches!(self, Program::Cairn | Program::Etcd)
    }
}

/// A command line whose program is known.
#[derive(Clone, Debug)]
pub struct Line {
    /// The program.
    pub program: Program,
    /// The program's name or path, and then its arguments.
    pub words: Vec<String>,
    /// The program whose name releases up to 0.5.0 wrongly saw in the first argument, which they then
    /// dropped. For example, they read `cairn --data-dir=/var/lib/etcd` as a call of `etcd`, because the
    /// argument ends in `/etcd`.
    misread_as: Option<Program>,
}

impl Line {
    /// Parses a command line. A container image has an entry point, so the first argument may name the
    /// program again: `IMAGE /usr/local/bin/etcd --name s1`. That path need not exist, since it may come from
    /// another image. A flag or a directory never names a program.
    pub fn read(words: &[String], is_dir: impl Fn(&Path) -> bool) -> Line {
        let [called, named] = [0, 1].map(|at| words.get(at).and_then(|word| Program::named(word)));
        // `called` is the program of the first word, and `named` that of the second word. The second word
        // counts only after `cairn` or `etcd`, since only these two are entry points of an image.
        let named = called.filter(Program::is_server).and(named);
        let is_argument = |word: &str| word.starts_with('-') || word.contains('/') && is_dir(Path::new(word));
        match named {
            Some(program) if !is_argument(&words[1]) => {
                Line { program, words: words[1..].to_vec(), misread_as: None }
            }
            _ => Line {
                program: called.unwrap_or(Program::Cairn),
                words: words.to_vec(),
                misread_as: named.filter(Program::is_server),
            },
        }
    }

    /// The words after the program.
    pub fn arguments(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }

    /// The line as releases up to 0.5.0 read it, if that differs. It is used only to find a member that such
    /// a release has created in another data directory, because it dropped the first argument.
    pub(crate) fn misread(&self) -> Option<Line> {
        Some(Line { program: self.misread_as?, words: self.arguments().to_vec(), misread_as: None })
    }
}
