//! Suggests a corrected command line after a usage error.
//!
//! A user who types `netpipe attach web 10.0.0.5/24 br0` has swapped the link and the address, but
//! clap can only say that some value is invalid. This file recognises a few such mistakes, and
//! replaces the error by one that shows the right command. It also recognises the habits of other
//! tools, such as Docker's `network connect`, or the argument order of the shell script pipework,
//! `br0 web 10.0.0.5/24`.
//!
//! The positional arguments of `attach` are numbered: 0 is the container (the target), 1 the link,
//! and the addresses follow.

use std::ffi::OsString;
use std::net::IpAddr;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::attach_argv;
use netpipe_base::Error;
use netpipe_context::OriginalAttachArgv;
use netpipe_spec::pipework::{self, PipeworkAction};
use netpipe_spec::{AddressSpec, IfName, StaticAddress};

/// Adds a corrected command line to a usage error, if the arguments use pipework's or Docker's
/// syntax, or contain a common mistake with `attach`, such as the wrong order.
pub fn add_corrected_command_hint(args: &[OsString], mut error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::ValueValidation
        && let Some(Diagnosis { problem, hint }) =
            attach_argv::scan_positional_args(args).and_then(|argv| diagnose_attach_args(&argv))
    {
        let text = format!("{problem}\nhint: {hint}\n");
        return clap::Error::raw(ErrorKind::ValueValidation, text);
    }

    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }

    let hints = pipework_or_docker_syntax_hints(args.get(1..).unwrap_or_default());
    if !hints.is_empty() {
        let hints = hints.into_iter().map(StyledStr::from).collect();
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(hints));
    }
    error
}

fn parses_as_address_spec_list(word: &str) -> bool {
    word.split(',')
        .all(|item| item.parse::<AddressSpec>().is_ok())
}

/// Returns whether an argument in an address position is an interface name, rather than a misspelt
/// keyword such as `dhcp`.
fn looks_like_link_name(word: &str) -> bool {
    let parse_error = word.parse::<AddressSpec>().err();
    let is_misspelt = |error: &Error| {
        error
            .hints()
            .iter()
            .any(|hint| hint.contains("did you mean"))
    };
    word.parse::<IfName>().is_ok() && parse_error.is_some_and(|error| !is_misspelt(&error))
}

/// A mistake in the arguments of `attach`, and its correction.
struct Diagnosis {
    problem: String,
    hint: String,
}

/// Diagnoses a common mistake in the arguments of `attach`. Returns `None` if no known mistake
/// matches.
fn diagnose_attach_args(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    diagnose_missing_equals(argv)
        .or_else(|| diagnose_address_before_link(argv))
        .or_else(|| diagnose_several_containers(argv))
        .or_else(|| diagnose_separate_gateway(argv))
}

/// Diagnoses `attach web 10.0.0.5/24 br0`.
fn diagnose_address_before_link(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    let link = argv.positional_arg(1)?;
    let third = argv.positional_arg(2)?;
    let is_swapped = parses_as_address_spec_list(link)
        && link.contains('/')
        && !parses_as_address_spec_list(third);
    if !is_swapped {
        return None;
    }

    Some(Diagnosis {
        problem: format!("`{link}` is an address, but the link must come before the address"),
        hint: argv.format_with_replacements(&[(1, third), (2, link)]),
    })
}

/// Diagnoses `attach web db br0 10.0.0.5/24`.
fn diagnose_several_containers(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    let link = argv.positional_arg(1)?;
    let third = argv.positional_arg(2)?;
    let fourth = argv.positional_arg(3)?;
    if !looks_like_link_name(third) || !parses_as_address_spec_list(fourth) {
        return None;
    }

    // An empty replacement removes the argument.
    let line = argv.format_with_replacements(&[(1, third), (2, "")]);
    Some(Diagnosis {
        problem: format!(
            "`{third}` is not an address: each command attaches one container to one link"
        ),
        hint: format!("{line}, and the same for `{link}`; `netpipe batch` attaches many at once"),
    })
}

/// Diagnoses `attach web br0 10.0.0.5/24 10.0.0.1`, whose gateway must be joined with `@`.
fn diagnose_separate_gateway(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    let target = argv.positional_arg(0)?;
    let mut addresses =
        (2..).map_while(|position| Some((position, argv.positional_arg(position)?)));
    let (position, gateway) = addresses.find(|(_, word)| word.parse::<IpAddr>().is_ok())?;

    let previous = argv.positional_arg(position - 1)?;
    let address: StaticAddress = previous.parse().ok()?;
    let ip: IpAddr = gateway.parse().ok()?;
    // A gateway is another address in the same subnet, and the preceding address must not have one
    // yet.
    let could_be_gateway =
        address.gateway.is_none() && address.ip.contains(ip) && address.ip.ip() != ip;
    if !could_be_gateway {
        return None;
    }

    let line = argv.format_with_replacements(&[
        (position - 1, &format!("{previous}@{gateway}")),
        (position, ""),
    ]);
    Some(Diagnosis {
        problem: format!(
            "`{gateway}` has no prefix length, so it cannot be an address of `{target}`"
        ),
        hint: format!("if it is the default gateway: {line}"),
    })
}

/// Diagnoses `--hold VALUE` and `--wait VALUE`, whose values must be joined with `=`.
fn diagnose_missing_equals(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    for &index in argv.positional_indices.iter().filter(|index| **index > 0) {
        let option = argv.arguments[index - 1].as_str();
        let value = argv.arguments[index].as_str();
        let is_value = match option {
            "--hold" => ["background", "foreground"].contains(&value),
            "--wait" => netpipe_spec::parse_duration_as_seconds(value).is_some(),
            _ => false,
        };
        if is_value {
            return Some(Diagnosis {
                problem: format!("`{option}` and its value must be joined with `=`"),
                hint: format!("write `{option}={value}`"),
            });
        }
    }
    None
}

/// Returns hints for a command line with an unknown subcommand: Docker's `network connect`, an
/// unknown help topic, or arguments in pipework's syntax. `args` excludes the program name.
fn pipework_or_docker_syntax_hints(args: &[OsString]) -> Vec<String> {
    let texts: Vec<&str> = args
        .iter()
        .map(|arg| arg.to_str())
        .collect::<Option<_>>()
        .unwrap_or_default();
    let is_pipework_attach = pipework::parse_command_line(args.to_vec())
        .is_ok_and(|parsed| matches!(parsed.action, PipeworkAction::Attach(_)));

    let docker_hint = "write `netpipe attach CONTAINER net:NETWORK`, or `netpipe detach CONTAINER`";
    match texts.as_slice() {
        ["network", "connect" | "disconnect", ..] => return vec![docker_hint.into()],
        ["help", _] => return vec!["`netpipe --help` lists the commands and the topics".into()],
        _ if !is_pipework_attach => return Vec::new(),
        _ => {}
    }

    // pipework takes the link first and netpipe the container, so a name that looks like a bridge
    // tells which order the user had in mind.
    let is_bridge = |name: &str| name.starts_with("br") || name.starts_with("ovs");
    match texts.as_slice() {
        // The arguments are in netpipe's order, and only the word `attach` is missing.
        [target, link, address] if is_bridge(link) && !is_bridge(target) => {
            vec![format!("write `netpipe attach {target} {link} {address}`")]
        }
        [link, target, address] => vec![
            format!("write `netpipe attach {target} {link} {address}`"),
            format!("as with pipework: `netpipe pipework {link} {target} {address}`"),
        ],
        texts => match shlex::try_join(texts.iter().copied()) {
            Ok(line) => vec![format!("write `netpipe pipework {line}`")],
            Err(_) => Vec::new(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::pipework_or_docker_syntax_hints;

    #[test]
    fn pipeworks_words_are_known() {
        for (text, first) in [
            (
                "br0 web 10.0.0.5/24",
                "write `netpipe attach web br0 10.0.0.5/24`",
            ),
            (
                "web br0 10.0.0.5/24",
                "write `netpipe attach web br0 10.0.0.5/24`",
            ),
            (
                "br0 -i eth2 web 10.0.0.5/24 @10",
                "write `netpipe pipework br0 -i eth2 web 10.0.0.5/24 @10`",
            ),
        ] {
            let words: Vec<_> = text.split(' ').map(Into::into).collect();
            assert_eq!(pipework_or_docker_syntax_hints(&words)[0], first);
        }

        for text in ["lists", "attch web br0 10.0.0.5/24", "route web show"] {
            let words: Vec<_> = text.split(' ').map(Into::into).collect();
            assert!(pipework_or_docker_syntax_hints(&words).is_empty(), "{text}");
        }
    }
}
