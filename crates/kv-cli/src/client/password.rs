//! Reads passwords from the terminal or from stdin.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};

use netpipe_base::{Error, Result, ResultExt as _};

const MAX_PASSWORD_BYTES: u64 = 4096;

/// Reads the first line of stdin. Fails if it is empty.
pub fn read_from_stdin() -> Result<String> {
    let mut line = String::new();
    io::stdin()
        .lock()
        .take(MAX_PASSWORD_BYTES)
        .read_line(&mut line)
        .or_fail_with(|| "cannot read the password from stdin".into())?;

    let password = line.trim_end_matches(['\r', '\n']);
    if password.is_empty() { Err(Error::usage("empty password")) } else { Ok(password.to_owned()) }
}

pub fn prompt_without_echo(prompt: &str) -> Result<String> {
    if !io::stdin().is_terminal() {
        return Err(Error::usage("cannot prompt for the password without a terminal")
            .with_hint("pass the password as NAME:PASSWORD, or with the password option"));
    }

    let echo_off = EchoOffGuard::disable_echo()?;
    let _ = write!(io::stderr(), "{prompt}");
    let password = read_from_stdin();
    let _ = writeln!(io::stderr());
    drop(echo_off);
    password
}

pub fn prompt_and_confirm(account: &str) -> Result<String> {
    let first = prompt_without_echo(&format!("Password of {account}: "))?;
    let second =
        prompt_without_echo(&format!("Type password of {account} again for confirmation: "))?;
    if first == second { Ok(first) } else { Err(Error::usage("given passwords are different")) }
}

/// Turns off the terminal's echo until dropped. Holds the settings to restore.
struct EchoOffGuard(Termios);

impl EchoOffGuard {
    fn disable_echo() -> Result<Self> {
        let error_message = || "cannot hide what is typed".to_owned();
        let original = tcgetattr(io::stdin()).or_fail_with(error_message)?;
        let mut without_echo = original.clone();
        without_echo.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &without_echo).or_fail_with(error_message)?;
        Ok(Self(original))
    }
}

impl Drop for EchoOffGuard {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.0);
    }
}
