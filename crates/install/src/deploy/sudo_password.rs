//! Prompts for the remote sudo password on the local terminal.

use std::fs::File;
use std::io::Write as _;

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use super::protocol::InterruptibleLineReader;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_sys::signal::Interrupt;

pub fn prompt_on_terminal(prompt: &str, interrupt: &Interrupt) -> Result<String> {
    let no_password_error = || {
        Error::failed("sudo needs a password there, and none could be read from a terminal")
            .with_hint(
                "run the command at a terminal, log in as root, or allow sudo without a password",
            )
    };
    let terminal =
        File::options().read(true).write(true).open("/dev/tty").map_err(|_| no_password_error())?;

    let error_context = || "cannot hide the password".to_owned();
    let original_settings = tcgetattr(&terminal).or_fail_with(error_context)?;
    let mut no_echo_settings = original_settings.clone();
    no_echo_settings.local_flags.remove(LocalFlags::ECHO);
    tcsetattr(&terminal, SetArg::TCSAFLUSH, &no_echo_settings).or_fail_with(error_context)?;

    let _ = write!(&terminal, "{prompt}");
    let password = InterruptibleLineReader::new(&terminal).read_line(interrupt, None);

    let _ = tcsetattr(&terminal, SetArg::TCSAFLUSH, &original_settings);
    let _ = writeln!(&terminal);
    password?.ok_or_else(no_password_error)
}
