//! pipework's DHCP clients: their names, and those of their options that netpipe's own client
//! has an equivalent for.

use super::super::{
    DhcpClientId, DhcpOptions, DhcpTimeout, escape_and_truncate, parse_digits_only_number,
};
use netpipe_base::{Error, Result};

/// A DHCP client as the command line describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DhcpClientArgs {
    pub options: DhcpOptions,
    /// Whether it stays and renews the lease: `-f`.
    pub stays: bool,
    /// Whether it asks for an IPv6 address: `-6`.
    pub v6: bool,
}

/// The clients that the script knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DhcpClientProgram {
    /// busybox's, on the host or, as `dhcp`, in a container.
    Udhcpc,
    /// That of ISC.
    Dhclient,
    /// dhcpcd.
    Dhcpcd,
}

/// The meaning of an option for netpipe's client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DhcpOptionEffect {
    /// Nothing: netpipe does it anyway, or it matters only for a separate process.
    Nothing,
    /// Nothing, with a value.
    NothingOf,
    /// It stays.
    Stay,
    /// It asks for an IPv6 address.
    V6,
    /// The host name that it sends.
    Hostname,
    ClientId,
    /// How many seconds it waits.
    Timeout,
    /// How often it asks.
    Tries,
    /// How many seconds lie between.
    Pause,
    /// Any option of DHCP, as `hostname:web`.
    Any,
    /// No equivalent.
    Unknown,
    /// No equivalent, with a value.
    UnknownOf,
}

impl DhcpOptionEffect {
    fn takes_value(self) -> bool {
        !matches!(self, Self::Nothing | Self::Stay | Self::V6 | Self::Unknown)
    }
}

impl DhcpClientProgram {
    /// The client of that name, and whether it stays. Without `-f` none does: that of `dhcp`
    /// goes to the background once it has a lease, which ends the container that it is the
    /// first process of (pipework's README.md, *DHCP Options*).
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

    /// The meaning of an option of this client: busybox's networking/udhcp/dhcpc.c, dhclient(8),
    /// dhcpcd(8).
    fn option_effect(self, option: &str) -> DhcpOptionEffect {
        match (self, option) {
            (Self::Udhcpc, "-f" | "--foreground") => DhcpOptionEffect::Stay,
            (Self::Udhcpc, "-q" | "-n" | "-b" | "-R" | "-S" | "-v" | "-o") => {
                DhcpOptionEffect::Nothing
            }
            (Self::Udhcpc, "--quit" | "--now" | "--background" | "--release") => {
                DhcpOptionEffect::Nothing
            }
            (Self::Udhcpc, "--syslog" | "--no-default-options") => DhcpOptionEffect::Nothing,
            (Self::Udhcpc, "-i" | "--interface" | "-p" | "--pidfile") => {
                DhcpOptionEffect::NothingOf
            }
            (Self::Udhcpc, "-H" | "-h" | "--hostname") => DhcpOptionEffect::Hostname,
            (Self::Udhcpc, "-c" | "--clientid") => DhcpOptionEffect::ClientId,
            (Self::Udhcpc, "-x") => DhcpOptionEffect::Any,
            (Self::Udhcpc, "-t" | "--retries") => DhcpOptionEffect::Tries,
            (Self::Udhcpc, "-T" | "--timeout") => DhcpOptionEffect::Pause,
            (Self::Udhcpc, "-s" | "-A" | "-r" | "-F" | "-V" | "-O" | "-P") => {
                DhcpOptionEffect::UnknownOf
            }
            (Self::Udhcpc, "--script" | "--tryagain" | "--request" | "--fqdn") => {
                DhcpOptionEffect::UnknownOf
            }
            (Self::Udhcpc, "--vendorclass" | "--request-option" | "--client-port") => {
                DhcpOptionEffect::UnknownOf
            }
            (Self::Dhclient, "-d") => DhcpOptionEffect::Stay,
            (Self::Dhclient, "-1" | "-q" | "-v" | "-w" | "-4") => DhcpOptionEffect::Nothing,
            (Self::Dhclient, "-pf" | "-lf") => DhcpOptionEffect::NothingOf,
            (Self::Dhclient, "-6") => DhcpOptionEffect::V6,
            (Self::Dhclient, "-H") => DhcpOptionEffect::Hostname,
            (Self::Dhclient, "-C") => DhcpOptionEffect::ClientId,
            (Self::Dhclient, "-timeout" | "--timeout") => DhcpOptionEffect::Timeout,
            (Self::Dhclient, "-p" | "-s" | "-g" | "-cf" | "-df" | "-sf" | "-e" | "-D") => {
                DhcpOptionEffect::UnknownOf
            }
            (Self::Dhclient, "-F" | "-V" | "-R" | "--request-options") => {
                DhcpOptionEffect::UnknownOf
            }
            (Self::Dhcpcd, "-B" | "--nobackground") => DhcpOptionEffect::Stay,
            (Self::Dhcpcd, "-1" | "-q" | "-w" | "-d" | "-L" | "-4" | "-p") => {
                DhcpOptionEffect::Nothing
            }
            (Self::Dhcpcd, "--oneshot" | "--quiet" | "--waitip" | "--noipv4ll" | "--ipv4only") => {
                DhcpOptionEffect::Nothing
            }
            (Self::Dhcpcd, "-6" | "--ipv6only") => DhcpOptionEffect::V6,
            (Self::Dhcpcd, "-h" | "--hostname") => DhcpOptionEffect::Hostname,
            (Self::Dhcpcd, "-I" | "--clientid") => DhcpOptionEffect::ClientId,
            (Self::Dhcpcd, "-t" | "--timeout") => DhcpOptionEffect::Timeout,
            (
                Self::Dhcpcd,
                "-c" | "-C" | "-e" | "-f" | "-F" | "-i" | "-l" | "-m" | "-o" | "-O" | "-Q" | "-r"
                | "-s" | "-S" | "-u" | "-W" | "-X" | "-y" | "-z" | "-Z",
            ) => DhcpOptionEffect::UnknownOf,
            _ => DhcpOptionEffect::Unknown,
        }
    }

    /// Whether its short options may stand together, as `-fq`, and their values right behind
    /// them, as `-t5` (getopt(3)). dhclient compares whole words.
    fn allows_combined_short_flags(self) -> bool {
        self != Self::Dhclient
    }
}

/// How often udhcpc asks, and how many seconds lie between.
const UDHCPC_DEFAULT_TRIES_AND_PAUSE: u32 = 3;

impl DhcpClientArgs {
    /// Reads the word, if it names a client; with warnings of what has no equivalent.
    ///
    /// # Errors
    /// A usage error for a value that netpipe's client cannot take.
    pub(super) fn parse(word: &str) -> Result<Option<(Self, Vec<String>)>> {
        let (name, options) = word.split_once(':').unwrap_or((word, ""));
        let Some((client, stays)) = DhcpClientProgram::from_name(name) else {
            return Ok(None);
        };
        let mut reader = DhcpArgParser {
            client,
            name,
            words: Self {
                stays,
                ..Self::default()
            },
            tries: (None, None),
            warnings: Vec::new(),
        };
        reader.parse_options(options)?;
        Ok(Some((reader.words, reader.warnings)))
    }
}

struct DhcpArgParser<'a> {
    client: DhcpClientProgram,
    name: &'a str,
    words: DhcpClientArgs,
    tries: (Option<u32>, Option<u32>),
    warnings: Vec<String>,
}

impl DhcpArgParser<'_> {
    fn parse_options(&mut self, options: &str) -> Result<()> {
        let mut left = options.split_ascii_whitespace();
        while let Some(word) = left.next() {
            match word.strip_prefix('-') {
                Some(letters)
                    if self.client.allows_combined_short_flags() && !letters.starts_with('-') =>
                {
                    self.parse_combined_short_flags(letters, &mut left)?;
                }
                Some(_) => {
                    let (option, value) = match word.split_once('=') {
                        Some((option, value)) => (option, Some(value)),
                        None => (word, None),
                    };
                    let means = self.client.option_effect(option);
                    let value = match value {
                        None if means.takes_value() => left.next(),
                        value => value,
                    };
                    self.apply_option(option, means, value)?;
                }
                None => self.add_unsupported_warning(word),
            }
        }
        self.set_timeout_from_retries();
        Ok(())
    }

    /// Short options that stand together: the first that takes a value has the rest as it, or
    /// else the next word.
    fn parse_combined_short_flags<'t>(
        &mut self,
        letters: &'t str,
        left: &mut impl Iterator<Item = &'t str>,
    ) -> Result<()> {
        for (at, letter) in letters.char_indices() {
            let option = format!("-{letter}");
            let means = self.client.option_effect(&option);
            if means.takes_value() {
                let behind = letters.get(at + letter.len_utf8()..).unwrap_or_default();
                let value = Some(behind).filter(|text| !text.is_empty());
                return self.apply_option(&option, means, value.or_else(|| left.next()));
            }
            self.apply_option(&option, means, None)?;
        }
        Ok(())
    }

    fn add_unsupported_warning(&mut self, what: &str) {
        self.warnings.push(format!(
            "{} has `{}`, which netpipe's DHCP client has no equivalent for: it is ignored",
            self.name,
            escape_and_truncate(what)
        ));
    }

    fn apply_option(
        &mut self,
        option: &str,
        means: DhcpOptionEffect,
        value: Option<&str>,
    ) -> Result<()> {
        let name = self.name;
        let needed = || {
            value.ok_or_else(|| {
                Error::usage(format!(
                    "{} of {name} needs a value",
                    escape_and_truncate(option)
                ))
                .with_hint(format!(
                    "as in {name}:{} VALUE",
                    escape_and_truncate(option)
                ))
            })
        };
        match means {
            DhcpOptionEffect::Nothing => {}
            DhcpOptionEffect::NothingOf => {
                needed()?;
            }
            DhcpOptionEffect::Stay => self.words.stays = true,
            DhcpOptionEffect::V6 => self.words.v6 = true,
            DhcpOptionEffect::Hostname => self.words.options.hostname = Some(needed()?.parse()?),
            DhcpOptionEffect::ClientId => self.words.options.client_id = Some(needed()?.parse()?),
            DhcpOptionEffect::Timeout => self.words.options.timeout = Some(needed()?.parse()?),
            DhcpOptionEffect::Tries => {
                self.tries.0 = Some(parse_flag_value_as_number(option, needed()?)?);
            }
            DhcpOptionEffect::Pause => {
                self.tries.1 = Some(parse_flag_value_as_number(option, needed()?)?);
            }
            DhcpOptionEffect::Any => self.apply_udhcpc_x_option(needed()?)?,
            DhcpOptionEffect::Unknown => self.add_unsupported_warning(option),
            DhcpOptionEffect::UnknownOf => {
                self.add_unsupported_warning(&format!("{option} {}", needed()?));
            }
        }
        Ok(())
    }

    /// `-x OPTION:VALUE` of udhcpc: by name or number, decimal or hex; that of a client id is
    /// hex digits.
    fn apply_udhcpc_x_option(&mut self, text: &str) -> Result<()> {
        let (option, value) = text.split_once(':').unwrap_or((text, ""));
        match option {
            "hostname" | "12" | "0x0c" | "0xc" => {
                self.words.options.hostname = Some(value.parse()?);
            }
            "61" | "0x3d" => self.words.options.client_id = Some(parse_hex_client_id(value)?),
            _ => self.add_unsupported_warning(&format!("-x {text}")),
        }
        Ok(())
    }

    /// So many tries with such a pause are one time to wait.
    fn set_timeout_from_retries(&mut self) {
        if self.tries == (None, None) {
            return;
        }
        let of = |given: Option<u32>| given.unwrap_or(UDHCPC_DEFAULT_TRIES_AND_PAUSE).max(1);
        let seconds = of(self.tries.0).saturating_mul(of(self.tries.1));
        self.words.options.timeout = Some(DhcpTimeout(seconds.min(3600)));
    }
}

fn parse_flag_value_as_number(option: &str, text: &str) -> Result<u32> {
    parse_digits_only_number(text).ok_or_else(|| {
        Error::usage(format!(
            "{option} takes a number, not `{}`",
            escape_and_truncate(text)
        ))
        .with_hint(format!("as in udhcpc:{option} 5"))
    })
}

/// A client id in hex digits, with colons or without.
fn parse_hex_client_id(text: &str) -> Result<DhcpClientId> {
    if text.contains(':') || !text.is_ascii() {
        return text.parse();
    }
    let bytes = text.as_bytes().chunks(2);
    let pairs: Vec<_> = bytes.map(|pair| String::from_utf8_lossy(pair)).collect();
    pairs.join(":").parse()
}
