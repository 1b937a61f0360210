//! Reads passwords.

use std::io::{self, BufRead as _, Write as _};

use rustix::termios::LocalModes;

use super::failure::Failure;
use super::terminal::ModesOff;

/// Prompts for a password. Without a terminal, the password is the next line of standard input.
pub fn prompt(prompt: &str) -> io::Result<String> {
    let mut stdout = tty::stdout();
    write!(stdout, "{prompt}")?;
    stdout.flush()?;
    let mut line = String::new();
    {
        let _echo_off = ModesOff::new(LocalModes::ECHO);
        io::stdin().lock().read_line(&mut line)?;
    }
    writeln!(stdout)?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Prompts for a new password twice.
///
/// # Errors
/// The password is empty, or the two entries differ.
pub(crate) fn prompt_new(user: &str) -> Result<String, Failure> {
    let read_password = |prompt: String| {
        self::prompt(&prompt).map_err(|error| Failure::args(format!("failed to ask password: {error}")))
    };
    let first = read_password(format!("Password of {user}: "))?;
    if first.is_empty() {
        return Err(Failure::args("empty password"));
    }
    if read_password(format!("Type password of {user} again for confirmation: "))? != first {
        return Err(Failure::args("given passwords are different"));
    }
    Ok(first)
}

/// Reads the first word of standard input, for scripts.
pub(crate) fn read() -> String {
    let mut line = String::new();
    let _ = io::stdin().lock().read_line(&mut line);
    line.split_whitespace().next().unwrap_or_default().to_owned()
}
