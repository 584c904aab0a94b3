//! The command line of pipework, the shell script: its words, read once, as what they ask for.

mod address;
mod attach;
mod dhcp;

use std::ffi::OsString;

pub use address::PipeworkAddress;
pub use attach::{ExistingLinkKind, HostLinkArg, PipeworkAttachArgs, TranslatedAttachRequest};
pub use dhcp::DhcpClientArgs;

use crate::{IfName, Target, escape_and_truncate, invalid_value_error};
use netpipe_base::{Error, Result};

/// The forms of a command line, as the script shows them, for help and hints.
pub const USAGE: &str = "\
pipework [--direct-phys] HOSTIF [-i NAME] [-l NAME] [-a FAMILY] GUEST ADDRESS/LENGTH[@GATEWAY] [MAC][@VLAN]
pipework [--direct-phys] HOSTIF [-i NAME] [-l NAME] GUEST dhcp|udhcpc|dhclient|dhcpcd[-f][:OPTIONS] [MAC][@VLAN]
pipework route|rule|tc GUEST ARGUMENTS
pipework --wait [-i NAME]";

/// The interface inside a container, if no other is asked for.
const DEFAULT_IFNAME: &str = "eth1";

/// The request in a command line.
#[derive(Debug, Clone)]
pub enum PipeworkAction {
    /// `--wait`: wait, inside a container, for an interface.
    Wait(IfName),
    /// `route`, `rule`, `tc`: run a program of iproute2 in a container's network.
    Run(GuestIprouteCommand),
    /// Plug a container into something.
    Plug(Box<PipeworkAttachArgs>),
}

/// A program to be run in a container's network.
#[derive(Debug, Clone)]
pub struct GuestIprouteCommand {
    pub guest: Target,
    /// The program and its arguments.
    pub command: Vec<OsString>,
}

/// A command line that was read, and what of it was left out.
#[derive(Debug, Clone)]
pub struct ParsedCommandLine {
    pub line: PipeworkAction,
    /// Warnings about words without an equivalent.
    pub warnings: Vec<String>,
}

/// The words, first to last, with what was left out of them.
#[derive(Debug)]
struct ArgReader {
    left: std::vec::IntoIter<OsString>,
    warnings: Vec<String>,
}

/// The options between the first word and the container. The script wants them in the order
/// `-i`, `-l`, `-a`; here any order will do.
#[derive(Debug, Clone, Default)]
struct InterfaceOptions {
    ifname: Option<IfName>,
    local: Option<IfName>,
    family: Option<PipeworkIpFamily>,
}

/// The family of `-a`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipeworkIpFamily {
    /// IPv4: `4` or `inet`.
    V4,
    /// IPv6: `6` or `inet6`.
    V6,
}

/// A usage error with the forms as its hint.
fn usage_error_with_synopsis(message: impl Into<String>) -> Error {
    Error::usage(message).with_hint(format!("the forms are:\n  {}", USAGE.replace('\n', "\n  ")))
}

/// Reads a command line: the words behind `pipework`.
///
/// # Errors
/// A usage error that names the word.
pub fn parse_command_line(words: Vec<OsString>) -> Result<ParsedCommandLine> {
    let mut words = ArgReader {
        left: words.into_iter(),
        warnings: Vec::new(),
    };
    let line = parse_args_into_action(&mut words)?;
    Ok(ParsedCommandLine {
        line,
        warnings: words.warnings,
    })
}

/// The programs that a first word can name instead of a link.
fn iproute_command_for(word: &str) -> Option<&'static [&'static str]> {
    match word {
        "route" => Some(&["ip", "route"]),
        "rule" => Some(&["ip", "rule"]),
        "tc" => Some(&["tc"]),
        _ => None,
    }
}

fn parse_args_into_action(words: &mut ArgReader) -> Result<PipeworkAction> {
    let Some(mut first) = words.next_arg()? else {
        return Err(usage_error_with_synopsis("pipework needs arguments"));
    };
    if first == "--wait" {
        let options = words.parse_options()?;
        words.skip_rest_with_warnings("behind --wait");
        return Ok(PipeworkAction::Wait(
            options.ifname.map_or_else(|| DEFAULT_IFNAME.parse(), Ok)?,
        ));
    }
    let direct = first == "--direct-phys";
    if direct {
        first = words.next_arg()?.ok_or_else(|| {
            usage_error_with_synopsis("--direct-phys needs a network interface after it")
        })?;
    }
    let options = words.parse_options()?;
    let guest = match words.next_arg()? {
        Some(guest) if !guest.is_empty() => guest.parse()?,
        _ => return Err(usage_error_with_synopsis("no GUEST is given")),
    };
    if let Some(program) = iproute_command_for(&first) {
        let mut command: Vec<OsString> = program.iter().map(Into::into).collect();
        command.extend(words.left.by_ref());
        if command.len() == program.len() {
            return Err(usage_error_with_synopsis(format!(
                "`{first}` needs arguments after GUEST"
            )));
        }
        return Ok(PipeworkAction::Run(GuestIprouteCommand { guest, command }));
    }
    let address = words.parse_address(options.family)?;
    let mac = words.next_arg()?.unwrap_or_default();
    words.skip_rest_with_warnings("after the MAC and VLAN");
    Ok(PipeworkAction::Plug(Box::new(PipeworkAttachArgs::parse(
        direct, &first, options, guest, address, &mac,
    )?)))
}

impl ArgReader {
    /// The next word.
    fn next_arg(&mut self) -> Result<Option<String>> {
        let Some(word) = self.left.next() else {
            return Ok(None);
        };
        word.into_string().map(Some).map_err(|word| {
            let word = word.to_string_lossy();
            invalid_value_error(&word, "UTF-8", "names and addresses are written in ASCII")
        })
    }

    /// The options that come next. An empty value is none, as of an unset variable.
    fn parse_options(&mut self) -> Result<InterfaceOptions> {
        let mut options = InterfaceOptions::default();
        while let Some(word) = self.left.as_slice().first() {
            let option = match word.to_str() {
                Some(option @ ("-i" | "-l" | "-a")) => option.to_owned(),
                Some(option) if option.starts_with('-') && option.len() > 1 => {
                    return Err(usage_error_with_synopsis(format!(
                        "there is no option `{}`",
                        escape_and_truncate(option)
                    )));
                }
                _ => break,
            };
            self.left.next();
            let value = self
                .next_arg()?
                .ok_or_else(|| usage_error_with_synopsis(format!("{option} needs a value")))?;
            let given = match option.as_str() {
                _ if value.is_empty() => continue,
                "-i" => options.ifname.replace(value.parse()?).is_some(),
                "-l" => options.local.replace(value.parse()?).is_some(),
                _ => options
                    .family
                    .replace(PipeworkIpFamily::parse(&value)?)
                    .is_some(),
            };
            if given {
                return Err(Error::usage(format!("{option} is given twice"))
                    .with_hint("run pipework once for each interface"));
            }
        }
        Ok(options)
    }

    fn parse_address(&mut self, family: Option<PipeworkIpFamily>) -> Result<PipeworkAddress> {
        let Some(address) = self.next_arg()?.filter(|word| !word.is_empty()) else {
            return Err(usage_error_with_synopsis("no ADDRESS is given"));
        };
        let (address, left_out) = PipeworkAddress::parse(&address, family)?;
        self.warnings.extend(left_out);
        Ok(address)
    }

    /// Warns of the words that are left: the script takes no notice of them either.
    fn skip_rest_with_warnings(&mut self, place: &str) {
        for word in self.left.by_ref().filter(|word| !word.is_empty()) {
            let word = word.to_string_lossy();
            self.warnings.push(format!(
                "`{}` {place} is ignored",
                escape_and_truncate(&word)
            ));
        }
    }
}

impl PipeworkIpFamily {
    fn parse(text: &str) -> Result<Self> {
        let hint = "-a takes 4 or 6, or inet or inet6";
        match text {
            "4" | "inet" => Ok(Self::V4),
            "6" | "inet6" => Ok(Self::V6),
            _ => Err(invalid_value_error(text, "a family of addresses", hint)),
        }
    }
}

#[cfg(test)]
mod tests;
