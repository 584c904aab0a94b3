//! Asks for sudo's password at the terminal.

use std::fs::File;
use std::io::Write as _;

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use super::protocol::InterruptibleLineReader;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_sys::signal::Interrupt;

pub fn prompt_on_terminal(prompt: &str, interrupt: &Interrupt) -> Result<String> {
    let missing = || {
        Error::failed("sudo needs a password there, and none could be read from a terminal")
            .with_hint(
                "run the command at a terminal, log in as root, or allow sudo without a password",
            )
    };
    let terminal = File::options().read(true).write(true).open("/dev/tty");
    let terminal = terminal.map_err(|_| missing())?;
    let cannot = || "cannot hide the password".to_owned();
    let before = tcgetattr(&terminal).or_fail_with(cannot)?;
    let mut hidden = before.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    tcsetattr(&terminal, SetArg::TCSAFLUSH, &hidden).or_fail_with(cannot)?;
    let _ = write!(&terminal, "{prompt}");
    let typed = InterruptibleLineReader::new(&terminal).read_line(interrupt, None);
    let _ = tcsetattr(&terminal, SetArg::TCSAFLUSH, &before);
    let _ = writeln!(&terminal);
    typed?.ok_or_else(missing)
}
