//! Parses the command line of `pipework`, the older shell script ("the script") that netpipe can
//! stand in for. `USAGE` lists the forms, in which `GUEST` is the container.
//!
//! The script's quirks are kept: an empty value from an unset shell variable counts as no option,
//! and surplus arguments cause a warning rather than an error.

mod address;
mod attach;
mod dhcp;

use std::ffi::OsString;

pub use address::PipeworkAddress;
pub use attach::{ExistingLinkKind, HostLinkArg, PipeworkAttachArgs, TranslatedAttachRequest};
pub use dhcp::DhcpClientArgs;

use crate::{IfName, Target, escape_and_truncate, invalid_value_error};
use netpipe_base::{Error, Result};

/// pipework's usage synopsis, as the script prints it, for help texts and hints.
pub const USAGE: &str = "\
pipework [--direct-phys] HOSTIF [-i NAME] [-l NAME] [-a FAMILY] GUEST ADDRESS/LENGTH[@GATEWAY] [MAC][@VLAN]
pipework [--direct-phys] HOSTIF [-i NAME] [-l NAME] GUEST dhcp|udhcpc|dhclient|dhcpcd[-f][:OPTIONS] [MAC][@VLAN]
pipework route|rule|tc GUEST ARGUMENTS
pipework --wait [-i NAME]";

/// The default name of the interface inside the container, which `-i` overrides. An IPoIB link
/// defaults to `ib0` instead.
const DEFAULT_IFNAME: &str = "eth1";

#[derive(Debug, Clone)]
pub enum PipeworkAction {
    /// `--wait`: wait, inside a container, for an interface.
    Wait(IfName),
    /// `route`, `rule` or `tc`: run an iproute2 command in a container's network namespace.
    Run(GuestIprouteCommand),
    Attach(Box<PipeworkAttachArgs>),
}

#[derive(Debug, Clone)]
pub struct GuestIprouteCommand {
    pub guest: Target,
    /// The program and its arguments.
    pub command: Vec<OsString>,
}

#[derive(Debug, Clone)]
pub struct ParsedCommandLine {
    pub action: PipeworkAction,
    pub warnings: Vec<String>,
}

#[derive(Debug)]
struct ArgReader {
    remaining: std::vec::IntoIter<OsString>,
    warnings: Vec<String>,
}

/// The options between the first argument and GUEST. The original pipework script requires the
/// order `-i`, `-l`, `-a`, but netpipe accepts any order.
#[derive(Debug, Clone, Default)]
struct InterfaceOptions {
    /// The name of the interface inside the container (`-i`).
    ifname: Option<IfName>,
    /// The name of the host's end of the veth pair (`-l`).
    host_ifname: Option<IfName>,
    family: Option<PipeworkIpFamily>,
}

/// The address family given with `-a`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipeworkIpFamily {
    V4,
    V6,
}

fn usage_error_with_synopsis(message: impl Into<String>) -> Error {
    Error::usage(message).with_hint(format!("the forms are:\n  {}", USAGE.replace('\n', "\n  ")))
}

/// Parses the arguments that follow `pipework` on the command line.
pub fn parse_command_line(args: Vec<OsString>) -> Result<ParsedCommandLine> {
    let mut reader = ArgReader { remaining: args.into_iter(), warnings: Vec::new() };
    let action = parse_args_into_action(&mut reader)?;
    Ok(ParsedCommandLine { action, warnings: reader.warnings })
}

/// Returns the iproute2 command for a first argument of `route`, `rule` or `tc`, or `None` if the
/// argument names a link.
fn iproute_command_for(arg: &str) -> Option<&'static [&'static str]> {
    match arg {
        "route" => Some(&["ip", "route"]),
        "rule" => Some(&["ip", "rule"]),
        "tc" => Some(&["tc"]),
        _ => None,
    }
}

fn parse_args_into_action(reader: &mut ArgReader) -> Result<PipeworkAction> {
    let Some(mut first_arg) = reader.next_arg()? else {
        return Err(usage_error_with_synopsis("pipework needs arguments"));
    };

    if first_arg == "--wait" {
        return parse_wait_command(reader);
    }

    // The other forms all start with `[--direct-phys] FIRST [OPTIONS] GUEST`.
    let direct_phys = first_arg == "--direct-phys";
    if direct_phys {
        first_arg = reader.next_arg()?.ok_or_else(|| {
            usage_error_with_synopsis("--direct-phys requires a network interface after it")
        })?;
    }

    let options = reader.parse_options()?;
    let guest = match reader.next_arg()? {
        Some(guest) if !guest.is_empty() => guest.parse()?,
        _ => return Err(usage_error_with_synopsis("no GUEST is given")),
    };

    if let Some(program) = iproute_command_for(&first_arg) {
        return parse_route_rule_or_tc_command(reader, &first_arg, program, guest);
    }

    // The first argument names a link, so `ADDRESS [MAC][@VLAN]` follows.
    let address = reader.parse_address(options.family)?;
    let mac_and_vlan = reader.next_arg()?.unwrap_or_default();
    reader.skip_rest_with_warnings("after the MAC and VLAN");
    let args =
        PipeworkAttachArgs::parse(direct_phys, &first_arg, options, guest, address, &mac_and_vlan)?;
    Ok(PipeworkAction::Attach(Box::new(args)))
}

fn parse_wait_command(reader: &mut ArgReader) -> Result<PipeworkAction> {
    let options = reader.parse_options()?;
    reader.skip_rest_with_warnings("behind --wait");
    let ifname = match options.ifname {
        Some(ifname) => ifname,
        None => DEFAULT_IFNAME.parse()?,
    };
    Ok(PipeworkAction::Wait(ifname))
}

/// Passes all arguments after GUEST to `program`, which `first_arg` has selected.
fn parse_route_rule_or_tc_command(
    reader: &mut ArgReader,
    first_arg: &str,
    program: &[&str],
    guest: Target,
) -> Result<PipeworkAction> {
    if reader.remaining.as_slice().is_empty() {
        return Err(usage_error_with_synopsis(format!(
            "`{first_arg}` needs arguments after GUEST"
        )));
    }

    let mut command: Vec<OsString> = program.iter().map(Into::into).collect();
    command.extend(reader.remaining.by_ref());
    Ok(PipeworkAction::Run(GuestIprouteCommand { guest, command }))
}

impl ArgReader {
    fn next_arg(&mut self) -> Result<Option<String>> {
        let Some(arg) = self.remaining.next() else {
            return Ok(None);
        };
        arg.into_string().map(Some).map_err(|arg| {
            let arg = arg.to_string_lossy();
            invalid_value_error(&arg, "UTF-8", "names and addresses are written in ASCII")
        })
    }

    /// Parses any `-i`, `-l` and `-a` options that come next. An empty value, as from an unset
    /// shell variable, counts as an absent option.
    fn parse_options(&mut self) -> Result<InterfaceOptions> {
        let mut options = InterfaceOptions::default();
        while let Some(option) = self.next_option()? {
            let value = self
                .next_arg()?
                .ok_or_else(|| usage_error_with_synopsis(format!("{option} needs a value")))?;
            if value.is_empty() {
                continue;
            }

            let is_repeated = match option.as_str() {
                "-i" => options.ifname.replace(value.parse()?).is_some(),
                "-l" => options.host_ifname.replace(value.parse()?).is_some(),
                _ => options.family.replace(PipeworkIpFamily::parse(&value)?).is_some(),
            };

            if is_repeated {
                return Err(Error::usage(format!("{option} is given twice"))
                    .with_hint("run pipework once for each interface"));
            }
        }
        Ok(options)
    }

    /// Takes the next argument if it is `-i`, `-l` or `-a`, and fails for any other option. Returns
    /// `None` and takes nothing if no option comes next.
    fn next_option(&mut self) -> Result<Option<String>> {
        let upcoming = self.remaining.as_slice().first().and_then(|arg| arg.to_str());
        match upcoming {
            Some("-i" | "-l" | "-a") => self.next_arg(),
            Some(option) if option.starts_with('-') && option.len() > 1 => {
                Err(usage_error_with_synopsis(format!(
                    "unknown option `{}`",
                    escape_and_truncate(option)
                )))
            }
            _ => Ok(None),
        }
    }

    fn parse_address(&mut self, family: Option<PipeworkIpFamily>) -> Result<PipeworkAddress> {
        let Some(address) = self.next_arg()?.filter(|arg| !arg.is_empty()) else {
            return Err(usage_error_with_synopsis("no ADDRESS is given"));
        };
        let (address, warnings) = PipeworkAddress::parse(&address, family)?;
        self.warnings.extend(warnings);
        Ok(address)
    }

    /// Skips the remaining arguments, with a warning for each that is not empty. The pipework
    /// script ignores them too. `position` says in the warning where the argument stands.
    fn skip_rest_with_warnings(&mut self, position: &str) {
        for arg in self.remaining.by_ref().filter(|arg| !arg.is_empty()) {
            let arg = arg.to_string_lossy();
            self.warnings.push(format!("`{}` {position} is ignored", escape_and_truncate(&arg)));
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
