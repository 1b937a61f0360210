//! Command lines that are printed to be pasted into a shell.

use go_compat::flags::Flags;
// `word` quotes bytes as one word of a shell.
pub(crate) use tty::shell::word;

/// Returns the connection flags of a command line, each after a space, so that a printed command connects in
/// the same way. Passwords and tokens are left out.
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
            // Without `--password`, the value of `--user` can be `name:password`.
            user if name == "user" && flags.text("password").is_empty() => {
                user.split(':').next().unwrap_or(user)
            }
            value => value,
        };
        format!(" --{name}={}", word(&go_compat::text::bytes(value)))
    };
    NAMES.into_iter().filter(|name| flags.is_given(name)).map(flag).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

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
