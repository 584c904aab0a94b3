//! Hints for command lines without a subcommand.

use std::ffi::OsString;
use std::net::IpAddr;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::attach_argv;
use netpipe_base::Error;
use netpipe_context::OriginalAttachArgv;
use netpipe_spec::pipework::{self, PipeworkAction};
use netpipe_spec::{AddressSpec, IfName, StaticAddress};

/// Adds working command lines to the error for a command line in pipework's order, and for an attach
/// command whose words are in another order.
pub fn add_corrected_command_hint(words: &[OsString], mut error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::ValueValidation
        && let Some((says, hint)) =
            attach_argv::scan_positional_args(words).and_then(|typed| diagnose_attach_args(&typed))
    {
        let text = format!("{says}\nhint: {hint}\n");
        return clap::Error::raw(ErrorKind::ValueValidation, text);
    }
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let lines = pipework_or_docker_syntax_hints(words.get(1..).unwrap_or_default());
    if !lines.is_empty() {
        let lines = lines.into_iter().map(StyledStr::from).collect();
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(lines));
    }
    error
}

fn parses_as_address_spec_list(word: &str) -> bool {
    let mut all = word.split(',');
    all.all(|one| one.parse::<AddressSpec>().is_ok())
}

/// Whether a word among the addresses is the name of a link, and no misspelt `dhcp`.
fn looks_like_link_name(word: &str) -> bool {
    let refused = word.parse::<AddressSpec>().err();
    let is_misspelt = |error: &Error| {
        error
            .hints()
            .iter()
            .any(|hint| hint.contains("did you mean"))
    };
    word.parse::<IfName>().is_ok() && refused.is_some_and(|error| !is_misspelt(&error))
}

/// The mistake in the words of an attach command, and the right command line.
fn diagnose_attach_args(typed: &OriginalAttachArgv) -> Option<(String, String)> {
    if let Some(found) = diagnose_missing_equals(typed) {
        return Some(found);
    }
    let [target, link, third] = [
        typed.positional_arg(0)?,
        typed.positional_arg(1)?,
        typed.positional_arg(2)?,
    ];
    if parses_as_address_spec_list(link)
        && link.contains('/')
        && !parses_as_address_spec_list(third)
    {
        let line = typed.format_with_replacements(&[(1, third), (2, link)]);
        return Some((
            format!("`{link}` is an address, but the link must come before the address"),
            line,
        ));
    }
    if looks_like_link_name(third)
        && typed
            .positional_arg(3)
            .is_some_and(parses_as_address_spec_list)
    {
        let line = typed.format_with_replacements(&[(1, third), (2, "")]);
        return Some((
            format!("`{third}` is not an address: each command attaches one container to one link"),
            format!("{line}, and the same for `{link}`; `netpipe batch` attaches many at once"),
        ));
    }
    let mut places = (2..).map_while(|place| Some((place, typed.positional_arg(place)?)));
    let (place, router) = places.find(|(_, word)| word.parse::<IpAddr>().is_ok())?;
    let before = typed.positional_arg(place - 1)?;
    let own: StaticAddress = before.parse().ok()?;
    let ip: IpAddr = router.parse().ok()?;
    if own.gateway.is_some() || !own.ip.contains(ip) || own.ip.ip() == ip {
        return None;
    }
    let line =
        typed.format_with_replacements(&[(place - 1, &format!("{before}@{router}")), (place, "")]);
    Some((
        format!("`{router}` has no prefix length, so it cannot be an address of `{target}`"),
        format!("if it is the default gateway: {line}"),
    ))
}

/// An option that takes its value behind an equals sign alone, with one that stands apart.
fn diagnose_missing_equals(typed: &OriginalAttachArgv) -> Option<(String, String)> {
    let mut places = typed.places.iter().filter(|at| **at > 0);
    places.find_map(|at| {
        let option = typed.words[at - 1].as_str();
        let value = typed.words[*at].as_str();
        let is_value = match option {
            "--hold" => ["background", "foreground"].contains(&value),
            "--wait" => netpipe_spec::parse_duration_as_seconds(value).is_some(),
            _ => false,
        };
        is_value.then(|| {
            (
                format!("`{option}` and its value must be joined with `=`"),
                format!("write `{option}={value}`"),
            )
        })
    })
}

fn pipework_or_docker_syntax_hints(words: &[OsString]) -> Vec<String> {
    let texts: Option<Vec<&str>> = words.iter().map(|word| word.to_str()).collect();
    let texts = texts.unwrap_or_default();
    let parsed = pipework::parse_command_line(words.to_vec());
    let dockers = "write `netpipe attach CONTAINER net:NETWORK`, or `netpipe detach CONTAINER`";
    match texts.as_slice() {
        ["network", "connect" | "disconnect", ..] => return vec![dockers.into()],
        ["help", _] => return vec!["`netpipe --help` lists the commands and the topics".into()],
        _ if !parsed.is_ok_and(|parsed| matches!(parsed.line, PipeworkAction::Plug(_))) => {
            return Vec::new();
        }
        _ => {}
    }
    let is_bridge = |name: &str| name.starts_with("br") || name.starts_with("ovs");
    match texts.as_slice() {
        // Only `attach` was left out.
        [target, link, address] if is_bridge(link) && !is_bridge(target) => {
            vec![format!("write `netpipe attach {target} {link} {address}`")]
        }
        [link, target, address] => vec![
            format!("write `netpipe attach {target} {link} {address}`"),
            format!("as with pipework: `netpipe pipework {link} {target} {address}`"),
        ],
        texts => shlex::try_join(texts.iter().copied())
            .map(|words| format!("write `netpipe pipework {words}`"))
            .into_iter()
            .collect(),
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
