//! Command lines that are printed to be pasted into a shell.

use go::flags::Flags;
use kubernetes::Container;

/// The `undo` command for the deletion of a Kubernetes namespace or definition.
pub(crate) fn undo_container(Container { root, is_namespace, name }: &Container) -> String {
    let root = if root == kubernetes::ROOT.as_bytes() { String::new() } else { word(root) + " " };
    let flag = if *is_namespace { "namespace" } else { "crd" };
    format!("cairn undo {root}--{flag} {}", word(name.as_bytes()))
}

/// The flags on a command line that another command needs to connect in the same way, each after a space. Passwords and tokens are
/// left out.
pub(crate) fn connection_flags(flags: &Flags) -> String {
    const NAMES: [&str; 15] = [
        "cacert",
        "cert",
        "key",
        "user",
        "insecure-transport",
        "insecure-skip-tls-verify",
        "insecure-discovery",
        "discovery-srv",
        "discovery-srv-name",
        "dial-timeout",
        "command-timeout",
        "keepalive-time",
        "keepalive-timeout",
        "max-request-bytes",
        "max-recv-bytes",
    ];
    let flag = |name: &str| {
        let value = match flags.text(name) {
            user if name == "user" && flags.text("password").is_empty() => {
                user.split(':').next().unwrap_or(user)
            }
            value => value,
        };
        format!(" --{name}={}", word(&go::text::bytes(value)))
    };
    NAMES.into_iter().filter(|name| flags.is_given(name)).map(flag).collect()
}

/// Quotes bytes as one word of a shell, without characters that a terminal acts on.
pub(crate) fn word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:@%+,".contains(byte);
    match std::str::from_utf8(bytes) {
        Ok(text) if !bytes.is_empty() && bytes.iter().all(is_plain) => text.to_owned(),
        Ok(text) if super::sheet::name(text) == text => format!("'{}'", text.replace('\'', "'\\''")),
        _ => {
            let escaped = |byte: &u8| {
                if is_plain(byte) { char::from(*byte).to_string() } else { format!("\\{byte:03o}") }
            };
            format!("$'{}'", bytes.iter().map(escaped).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_shell_reads_every_word_as_it_was() {
        let mut keys: Vec<Vec<u8>> = (1..=255).map(|byte| vec![b'a', byte, b'1']).collect();
        keys.extend(["", "~", "$HOME", "žluť it's", "\u{202e}\u{9b}", "a\\n\n"].map(Vec::from));
        let words: Vec<String> = keys.iter().map(|key| word(key)).collect();
        assert!(!words.concat().contains(|letter: char| letter.is_control() || letter == '\u{202e}'));
        let script = format!("printf '%s\\0' {}", words.join(" "));
        let printed = std::process::Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
        assert_eq!(printed, [keys.join(&0), vec![0]].concat());
    }

    #[test]
    fn printed_flags_have_no_secrets() {
        let printed = |line: &str| {
            let mut flags = Flags::new(crate::base::flags::GLOBAL.iter().collect());
            flags.parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).unwrap();
            connection_flags(&flags)
        };
        assert_eq!(printed("--user root:secret --cacert ca.pem -w json"), " --cacert=ca.pem --user=root");
        assert_eq!(printed("--max-recv-bytes 9 --dial-timeout 1s"), " --dial-timeout=1s --max-recv-bytes=9");
        assert_eq!(printed("--user root --password secret --auth-jwt-token secret"), " --user=root");
    }
}
