//! Recognises common mistakes in the positional arguments of `attach`.
//!
//! The positional arguments are numbered: 0 is the container (the target), 1 the link, and the
//! addresses follow.

use std::net::IpAddr;

use netpipe_base::{Error, command};
use netpipe_context::OriginalAttachArgv;
use netpipe_spec::{AddressSpec, IfName, StaticAddress};

fn parses_as_address_spec_list(word: &str) -> bool {
    word.split(',').all(|item| item.parse::<AddressSpec>().is_ok())
}

/// Returns whether an argument in an address position is an interface name, rather than a misspelt
/// keyword such as `dhcp`.
fn looks_like_link_name(word: &str) -> bool {
    let parse_error = word.parse::<AddressSpec>().err();
    let is_misspelt =
        |error: &Error| error.hints().iter().any(|hint| hint.contains("did you mean"));
    word.parse::<IfName>().is_ok() && parse_error.is_some_and(|error| !is_misspelt(&error))
}

pub(super) struct Diagnosis {
    pub problem: String,
    pub hint: String,
}

pub(super) fn diagnose_attach_args(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    diagnose_missing_equals(argv)
        .or_else(|| diagnose_unquoted_route(argv))
        .or_else(|| diagnose_address_before_link(argv))
        .or_else(|| diagnose_several_containers(argv))
        .or_else(|| diagnose_separate_gateway(argv))
}

/// Diagnoses `--route 10.20.0.0/16 via 10.0.0.1`, whose words must be one argument.
fn diagnose_unquoted_route(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    const KEYWORDS: [&str; 9] =
        ["via", "gw", "metric", "priority", "table", "mtu", "advmss", "dev", "src"];

    let mut words = argv.arguments.iter().peekable();
    let mut mended: Vec<String> = Vec::new();
    while let Some(word) = words.next() {
        let mut word = word.clone();
        let is_route =
            word.starts_with("--route=") || mended.last().is_some_and(|last| last == "--route");
        while is_route
            && let Some(keyword) = words.next_if(|next| KEYWORDS.contains(&next.as_str()))
        {
            word = format!("{word} {keyword} {}", words.next()?);
        }
        mended.push(word);
    }

    (mended != argv.arguments).then(|| Diagnosis {
        problem: "a route is one argument, so it needs quotes".into(),
        hint: command!("netpipe", ..mended).into(),
    })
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
        hint: argv.format_command_with_replaced_args(&[(1, third), (2, link)]),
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
    let line = argv.format_command_with_replaced_args(&[(1, third), (2, "")]);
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

    let line = argv.format_command_with_replaced_args(&[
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
