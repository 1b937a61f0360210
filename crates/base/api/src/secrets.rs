//! Decides which settings are secret, and hides them. The server log, `/debug`, errors and printed commands
//! all use [`is_secret`].

/// The text that is printed in place of a secret.
pub const HIDDEN: &str = "***";

/// Whether the value of a flag is secret: a password or a token, `user:password`, a URL with credentials, or
/// a PEM key that was given in place of its path. `flag` has no leading dashes, and is empty if it is
/// unknown.
pub fn is_secret(flag: &str, value: &str) -> bool {
    ["password", "secret", "jwt-token", "-auth-token"].iter().any(|end| flag.ends_with(end))
        || flag.ends_with("user") && value.contains(':')
        || is_pem(value)
        || !is_file_url(value) && (has_user(value) || has_secret_parameter(value))
}

/// True if a text contains a certificate or a key in PEM.
pub fn is_pem(value: &str) -> bool {
    value.contains("-----BEGIN")
}

fn is_file_url(url: &str) -> bool {
    url.starts_with("file://")
}

/// Whether a URL has a `user@` part. `%40` counts too, since a query parameter can hold a percent-encoded
/// URL.
fn has_user(url: &str) -> bool {
    url.split_once(':').is_some_and(|(_, rest)| rest.contains('@') || rest.contains("%40"))
}

/// Whether a URL has a query parameter whose name suggests a secret, and whose value is not a boolean.
fn has_secret_parameter(url: &str) -> bool {
    let options = url.split_once('?').map_or("", |(_, options)| options).to_ascii_lowercase();
    options.split('&').filter_map(|option| option.split_once('=')).any(|(name, value)| {
        !["true", "false"].contains(&value)
            && ["key", "secret", "token", "password", "sig"].iter().any(|word| name.contains(word))
    })
}

/// The value of a flag, unless it is secret.
pub fn shown<'a>(flag: &str, value: &'a str) -> &'a str {
    if is_secret(flag, value) { HIDDEN } else { value }
}

/// A URL in a form that is safe to print: without its query, and with its credentials hidden.
pub fn place(url: &str) -> String {
    let place = url.split('?').next().unwrap_or(url);
    let (scheme, rest) = place.split_at(place.find("://").map_or(0, |at| at + 3));
    match rest.rsplit_once('@') {
        Some((_, host)) if !is_file_url(url) => format!("{scheme}{HIDDEN}@{host}"),
        _ => place.to_owned(),
    }
}

/// Replaces each word of an error message that is a URL with secrets. PEM text is not hidden here.
pub fn in_message(message: &str) -> String {
    let is_gap = |letter: char| letter.is_whitespace() || letter == '"';
    let pieces = message.split_inclusive(is_gap).flat_map(|piece| {
        let (word, gap) = piece.split_at(piece.trim_end_matches(is_gap).len());
        [if is_pem(word) { word } else { shown("", word) }, gap]
    });
    pieces.collect()
}

/// A command line without its secrets.
pub fn in_command_line(words: impl IntoIterator<Item = String>) -> Vec<String> {
    // `pending_flag` is the flag whose value is the next word. The shell splits an unquoted PEM key into
    // several words, so all words after the start of a key are hidden.
    let mut pending_flag = String::new();
    let mut is_after_pem = false;
    let shown = words.into_iter().map(|word| {
        let flag = std::mem::take(&mut pending_flag);
        let body = word.trim_start_matches('-');
        let is_flag = body.len() < word.len();
        let text = match body.split_once('=') {
            // The word is part of a PEM key, or the value of a flag that is always secret. Given an empty
            // value, `is_secret` checks only the flag's name.
            _ if is_after_pem || !flag.is_empty() && is_secret(&flag, "") => HIDDEN.to_owned(),
            // `--name=value`. A PEM key also begins with dashes and may contain `=`, but is no flag.
            Some((name, value)) if is_flag && !is_pem(&word[..word.len() - value.len()]) => {
                [&word[..word.len() - value.len()], shown(name, value)].concat()
            }
            _ => shown(&flag, &word).to_owned(),
        };
        is_after_pem |= is_pem(&word);
        if is_flag && !body.contains('=') {
            pending_flag = body.to_owned();
        }
        text
    });
    shown.collect()
}

/// The command line of this process without its secrets.
pub fn own_command_line() -> Vec<String> {
    in_command_line(std::env::args_os().map(|word| word.to_string_lossy().into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [(&str, &str); 11] = [
        ("discovery-password", "hunter2"),
        ("password", "-a=hunter2"),
        ("auth-jwt-token", "hunter2"),
        ("discovery-user", "ann:hunter2"),
        ("discovery-endpoints", "a:1,ann:hunter2@b:2"),
        ("endpoints", "https://hunter2@a:1"),
        ("backup-url", "s3://b?proxy_url=http%3A%2F%2Fann%3Ahunter2%40p%3A1"),
        ("backup-url", "s3://b?region=r&AWS_SSE_CUSTOMER_KEY_BASE64=hunter2=="),
        ("backup-url", "az://c?sv=1&sig=hunter2"),
        ("key-file", "-----BEGIN PRIVATE KEY-----\nhunter2=\n"),
        ("key-file", "-----BEGIN PRIVATE KEY----- a=hunter2"),
    ];
    const PLAIN: [(&str, &str); 6] = [
        ("discovery-user", "ann@example.com"),
        ("auth-token", "jwt,priv-key=/key"),
        ("cluster-secret-file", "/etc/cairn@1/secret"),
        ("backup-url", "file:///srv/a@b"),
        ("backup-url", "s3://b/key?endpoint=http://e:1&skip_signature=true"),
        ("name", "password"),
    ];

    fn spellings((flag, value): (&str, &str)) -> [Vec<String>; 4] {
        [
            vec![format!("--{flag}={value}")],
            vec![format!("-{flag}={value}")],
            vec![format!("--{flag}"), value.to_owned()],
            Vec::from_iter(format!("--{flag} {value}").split_whitespace().map(str::to_owned)),
        ]
    }

    #[test]
    fn a_command_line_loses_its_secrets_and_nothing_else() {
        let plain = Vec::from_iter(PLAIN.into_iter().flat_map(spellings).flatten());
        for words in SECRET.into_iter().flat_map(spellings) {
            let shown = in_command_line([&plain[..], &words, &plain].concat());
            assert!(!shown.concat().contains("hunter2"), "{words:?}");
            assert!(shown.starts_with(&plain), "{shown:?}");
            assert!(shown.ends_with(&plain) || is_pem(&words.concat()), "{shown:?}");
        }
    }

    #[test]
    fn errors_and_urls_are_printed_without_credentials() {
        for (_, url) in &SECRET[4..9] {
            assert_eq!(in_message(&format!("parse {url:?}: no {url}\n")), "parse \"***\": no ***\n");
            assert!(!place(url).contains("hunter2"), "{url}");
        }
        assert_eq!(place("s3://ann:a/b@c@bucket/path?region=r"), "s3://***@bucket/path");
        assert_eq!(place("file:///srv/a@b"), "file:///srv/a@b");
    }
}
