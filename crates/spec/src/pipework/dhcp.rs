//! Translates the options of udhcpc, dhclient and dhcpcd, which the `pipework` script runs, for
//! netpipe's built-in DHCP client.
//!
//! An option without an equivalent causes a warning rather than an error, but the tables still have
//! to know whether it takes a value, so that the value is skipped with it.

use super::super::{
    DhcpClientId, DhcpOptions, DhcpTimeout, escape_and_truncate, parse_digits_only_number,
};
use netpipe_base::{Error, Result};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DhcpClientArgs {
    pub options: DhcpOptions,
    /// Whether the client keeps running to renew the lease (`-f`).
    pub keeps_renewing: bool,
    /// Whether the client requests an IPv6 address (`-6`).
    pub v6: bool,
}

impl DhcpClientArgs {
    /// Parses an ADDRESS argument as `CLIENT[:OPTIONS]`. Returns the settings and warnings about
    /// unsupported options, or `None` if the argument names no DHCP client.
    pub(super) fn parse(arg: &str) -> Result<Option<(Self, Vec<String>)>> {
        let (name, options) = arg.split_once(':').unwrap_or((arg, ""));
        let Some((client, keeps_renewing)) = DhcpClientProgram::from_name(name) else {
            return Ok(None);
        };

        let mut parser = DhcpArgParser {
            client,
            name,
            args: Self { keeps_renewing, ..Self::default() },
            tries: None,
            pause_secs: None,
            warnings: Vec::new(),
        };
        parser.parse_options(options)?;
        Ok(Some((parser.args, parser.warnings)))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DhcpClientProgram {
    /// busybox's udhcpc. pipework runs it on the host for `udhcpc`, and in a container for `dhcp`.
    Udhcpc,
    /// ISC's dhclient.
    Dhclient,
    Dhcpcd,
}

/// The effect that an option of an external DHCP client has on netpipe's built-in client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DhcpOptionEffect {
    /// No effect: netpipe behaves this way anyway, or the option matters only for a separate
    /// process.
    NoEffect,
    /// No effect, but the option takes a value, which must be skipped.
    NoEffectWithValue,
    KeepRenewing,
    V6,
    Hostname,
    ClientId,
    /// Sets how many seconds to wait for a lease.
    Timeout,
    Tries,
    /// Sets the seconds between two requests.
    Pause,
    /// Sets an arbitrary DHCP option, as in udhcpc's `-x hostname:web`.
    RawOption,
    /// A flag that netpipe has no equivalent for, and ignores with a warning.
    Unsupported,
    /// An option with a value that netpipe has no equivalent for, and ignores with a warning.
    UnsupportedWithValue,
}

impl DhcpOptionEffect {
    fn takes_value(self) -> bool {
        !matches!(self, Self::NoEffect | Self::KeepRenewing | Self::V6 | Self::Unsupported)
    }
}

impl DhcpClientProgram {
    /// Returns the client program for `name`, and whether the name alone makes the client keep
    /// renewing its lease, as names that end in `-f` do.
    ///
    /// `dhcp` does not keep renewing: pipework runs that client in a helper container, which stops
    /// as soon as the client has a lease and goes to the background (pipework's README.md, *DHCP
    /// Options*).
    fn from_name(name: &str) -> Option<(Self, bool)> {
        Some(match name {
            "dhcp" | "udhcpc" => (Self::Udhcpc, false),
            "udhcpc-f" => (Self::Udhcpc, true),
            "dhclient" => (Self::Dhclient, false),
            "dhclient-f" => (Self::Dhclient, true),
            "dhcpcd" => (Self::Dhcpcd, false),
            "dhcpcd-f" => (Self::Dhcpcd, true),
            _ => return None,
        })
    }

    fn classify_dhcp_client_option(self, option: &str) -> DhcpOptionEffect {
        match self {
            Self::Udhcpc => Self::udhcpc_option_effect(option),
            Self::Dhclient => Self::dhclient_option_effect(option),
            Self::Dhcpcd => Self::dhcpcd_option_effect(option),
        }
    }

    /// Classifies the options in busybox's networking/udhcp/dhcpc.c.
    fn udhcpc_option_effect(option: &str) -> DhcpOptionEffect {
        match option {
            "-f" | "--foreground" => DhcpOptionEffect::KeepRenewing,
            "-q"
            | "-n"
            | "-b"
            | "-R"
            | "-S"
            | "-v"
            | "-o"
            | "--quit"
            | "--now"
            | "--background"
            | "--release"
            | "--syslog"
            | "--no-default-options" => DhcpOptionEffect::NoEffect,
            "-i" | "--interface" | "-p" | "--pidfile" => DhcpOptionEffect::NoEffectWithValue,
            "-H" | "-h" | "--hostname" => DhcpOptionEffect::Hostname,
            "-c" | "--clientid" => DhcpOptionEffect::ClientId,
            "-x" => DhcpOptionEffect::RawOption,
            "-t" | "--retries" => DhcpOptionEffect::Tries,
            "-T" | "--timeout" => DhcpOptionEffect::Pause,
            "-s" | "-A" | "-r" | "-F" | "-V" | "-O" | "-P" | "--script" | "--tryagain"
            | "--request" | "--fqdn" | "--vendorclass" | "--request-option" | "--client-port" => {
                DhcpOptionEffect::UnsupportedWithValue
            }
            _ => DhcpOptionEffect::Unsupported,
        }
    }

    /// Classifies the options in dhclient(8).
    fn dhclient_option_effect(option: &str) -> DhcpOptionEffect {
        match option {
            "-d" => DhcpOptionEffect::KeepRenewing,
            "-1" | "-q" | "-v" | "-w" | "-4" => DhcpOptionEffect::NoEffect,
            "-pf" | "-lf" => DhcpOptionEffect::NoEffectWithValue,
            "-6" => DhcpOptionEffect::V6,
            "-H" => DhcpOptionEffect::Hostname,
            "-C" => DhcpOptionEffect::ClientId,
            "-timeout" | "--timeout" => DhcpOptionEffect::Timeout,
            "-p" | "-s" | "-g" | "-cf" | "-df" | "-sf" | "-e" | "-D" | "-F" | "-V" | "-R"
            | "--request-options" => DhcpOptionEffect::UnsupportedWithValue,
            _ => DhcpOptionEffect::Unsupported,
        }
    }

    /// Classifies the options in dhcpcd(8).
    fn dhcpcd_option_effect(option: &str) -> DhcpOptionEffect {
        match option {
            "-B" | "--nobackground" => DhcpOptionEffect::KeepRenewing,
            "-1" | "-q" | "-w" | "-d" | "-L" | "-4" | "-p" | "--oneshot" | "--quiet"
            | "--waitip" | "--noipv4ll" | "--ipv4only" => DhcpOptionEffect::NoEffect,
            "-6" | "--ipv6only" => DhcpOptionEffect::V6,
            "-h" | "--hostname" => DhcpOptionEffect::Hostname,
            "-I" | "--clientid" => DhcpOptionEffect::ClientId,
            "-t" | "--timeout" => DhcpOptionEffect::Timeout,
            "-c" | "-C" | "-e" | "-f" | "-F" | "-i" | "-l" | "-m" | "-o" | "-O" | "-Q" | "-r"
            | "-s" | "-S" | "-u" | "-W" | "-X" | "-y" | "-z" | "-Z" => {
                DhcpOptionEffect::UnsupportedWithValue
            }
            _ => DhcpOptionEffect::Unsupported,
        }
    }

    /// Returns whether the client follows getopt(3), which allows combined flags such as `-fq` and
    /// attached values such as `-t5`. dhclient only compares whole arguments.
    fn allows_combined_short_flags(self) -> bool {
        self != Self::Dhclient
    }
}

/// udhcpc's default for both the number of tries and the seconds between tries.
const UDHCPC_DEFAULT_TRIES_AND_PAUSE: u32 = 3;

/// The longest timeout that `DhcpTimeout` allows.
const MAX_TIMEOUT_SECS: u32 = 3600;

struct DhcpArgParser<'a> {
    client: DhcpClientProgram,
    /// The client's name as the user wrote it, for messages.
    name: &'a str,
    args: DhcpClientArgs,
    /// udhcpc's number of tries (`-t`), if given.
    tries: Option<u32>,
    /// udhcpc's seconds between tries (`-T`), if given.
    pause_secs: Option<u32>,
    warnings: Vec<String>,
}

impl DhcpArgParser<'_> {
    fn parse_options(&mut self, options: &str) -> Result<()> {
        let mut remaining = options.split_ascii_whitespace();
        while let Some(arg) = remaining.next() {
            let Some(letters) = arg.strip_prefix('-') else {
                self.add_unsupported_warning(arg);
                continue;
            };

            if self.client.allows_combined_short_flags() && !letters.starts_with('-') {
                self.parse_combined_short_flags(letters, &mut remaining)?;
            } else {
                self.parse_single_option(arg, &mut remaining)?;
            }
        }

        self.set_timeout_from_retries();
        Ok(())
    }

    /// Parses an argument that is one option. Its value follows `=`, or is the next argument.
    fn parse_single_option<'t>(
        &mut self,
        arg: &str,
        remaining: &mut impl Iterator<Item = &'t str>,
    ) -> Result<()> {
        if let Some((option, value)) = arg.split_once('=') {
            return self.apply_option(
                option,
                self.client.classify_dhcp_client_option(option),
                Some(value),
            );
        }

        let effect = self.client.classify_dhcp_client_option(arg);
        let value = if effect.takes_value() { remaining.next() } else { None };
        self.apply_option(arg, effect, value)
    }

    /// Parses combined short flags such as `-fqH`. The first flag that takes a value uses the rest
    /// of `letters` as its value, or else the next argument.
    fn parse_combined_short_flags<'t>(
        &mut self,
        letters: &'t str,
        remaining: &mut impl Iterator<Item = &'t str>,
    ) -> Result<()> {
        for (offset, letter) in letters.char_indices() {
            let option = format!("-{letter}");
            let effect = self.client.classify_dhcp_client_option(&option);
            if effect.takes_value() {
                let rest = letters.get(offset + letter.len_utf8()..).unwrap_or_default();
                let value = if rest.is_empty() { remaining.next() } else { Some(rest) };
                return self.apply_option(&option, effect, value);
            }
            self.apply_option(&option, effect, None)?;
        }
        Ok(())
    }

    fn add_unsupported_warning(&mut self, option: &str) {
        self.warnings.push(format!(
            "{} has `{}`, which netpipe's DHCP client has no equivalent for: it is ignored",
            self.name,
            escape_and_truncate(option)
        ));
    }

    fn apply_option(
        &mut self,
        option: &str,
        effect: DhcpOptionEffect,
        value: Option<&str>,
    ) -> Result<()> {
        let name = self.name;
        let require_value = || value.ok_or_else(|| missing_value_error(name, option));

        match effect {
            DhcpOptionEffect::NoEffect => {}
            DhcpOptionEffect::NoEffectWithValue => {
                require_value()?;
            }
            DhcpOptionEffect::KeepRenewing => self.args.keeps_renewing = true,
            DhcpOptionEffect::V6 => self.args.v6 = true,
            DhcpOptionEffect::Hostname => {
                self.args.options.hostname = Some(require_value()?.parse()?);
            }
            DhcpOptionEffect::ClientId => {
                self.args.options.client_id = Some(require_value()?.parse()?);
            }
            DhcpOptionEffect::Timeout => {
                self.args.options.timeout = Some(require_value()?.parse()?);
            }
            DhcpOptionEffect::Tries => {
                self.tries = Some(parse_flag_value_as_number(option, require_value()?)?);
            }
            DhcpOptionEffect::Pause => {
                self.pause_secs = Some(parse_flag_value_as_number(option, require_value()?)?);
            }
            DhcpOptionEffect::RawOption => self.apply_udhcpc_x_option(require_value()?)?,
            DhcpOptionEffect::Unsupported => self.add_unsupported_warning(option),
            DhcpOptionEffect::UnsupportedWithValue => {
                self.add_unsupported_warning(&format!("{option} {}", require_value()?));
            }
        }
        Ok(())
    }

    /// Applies udhcpc's `-x OPTION:VALUE`. The option is a name, or a decimal or hex number. The
    /// value of a client ID is in hex digits.
    fn apply_udhcpc_x_option(&mut self, text: &str) -> Result<()> {
        let (option, value) = text.split_once(':').unwrap_or((text, ""));
        // In RFC 2132, option 12 is the host name, and option 61 the client ID.
        match option {
            "hostname" | "12" | "0x0c" | "0xc" => {
                self.args.options.hostname = Some(value.parse()?);
            }
            "61" | "0x3d" => self.args.options.client_id = Some(parse_hex_client_id(value)?),
            _ => self.add_unsupported_warning(&format!("-x {text}")),
        }
        Ok(())
    }

    fn set_timeout_from_retries(&mut self) {
        if self.tries.is_none() && self.pause_secs.is_none() {
            return;
        }

        let or_default =
            |value: Option<u32>| value.unwrap_or(UDHCPC_DEFAULT_TRIES_AND_PAUSE).max(1);
        let seconds = or_default(self.tries).saturating_mul(or_default(self.pause_secs));
        self.args.options.timeout = Some(DhcpTimeout(seconds.min(MAX_TIMEOUT_SECS)));
    }
}

fn missing_value_error(name: &str, option: &str) -> Error {
    let option = escape_and_truncate(option);
    Error::usage(format!("{option} of {name} needs a value"))
        .with_hint(format!("as in {name}:{option} VALUE"))
}

fn parse_flag_value_as_number(option: &str, text: &str) -> Result<u32> {
    parse_digits_only_number(text).ok_or_else(|| {
        Error::usage(format!("{option} takes a number, not `{}`", escape_and_truncate(text)))
            .with_hint(format!("as in udhcpc:{option} 5"))
    })
}

/// Parses a client ID written in hex digits, with or without colons.
fn parse_hex_client_id(text: &str) -> Result<DhcpClientId> {
    // Text with colons needs no conversion. Non-ASCII text cannot be cut into pairs of bytes, so it
    // goes to the parser unchanged and is rejected there.
    if text.contains(':') || !text.is_ascii() {
        return text.parse();
    }

    // The parser recognises hex octets by their colons, so turn `0102` into `01:02`.
    let pairs: Vec<_> =
        text.as_bytes().chunks(2).map(|pair| String::from_utf8_lossy(pair)).collect();
    pairs.join(":").parse()
}
