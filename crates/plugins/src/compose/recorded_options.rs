//! Parses the options in a service's record, in the same way as new ones.

use clap::Parser;

use super::options::ProviderOptions;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_spec::{DeclaredNetworkResources, TunnelSpec};

const UNREADABLE_OPTIONS: &str = "cannot read the service's recorded options";

#[derive(Parser)]
#[command(no_binary_name = true)]
struct RecordedOptions {
    #[command(flatten)]
    options: ProviderOptions,
}

pub fn parse_recorded_options(option_pairs: &[String]) -> Result<DeclaredNetworkResources> {
    // `ttl` and `tos` are recorded as the kernel's numeric values, some of which the option
    // parsers reject.
    let (numeric_pairs, other_pairs): (Vec<_>, Vec<_>) =
        option_pairs.iter().partition(|pair| pair.starts_with("ttl=") || pair.starts_with("tos="));
    let parsed =
        RecordedOptions::try_parse_from(other_pairs.iter().map(|pair| format!("--{pair}")));
    let parsed = parsed.map_err(|error| {
        Error::failed(format!("{UNREADABLE_OPTIONS}: {}", error.kind()))
            .with_hint("run `docker compose down` first")
    })?;

    let mut declared = parsed.options.to_validated_request()?;
    declared.raw_options = option_pairs.to_vec();
    if let Some(tunnel) = &mut declared.tunnel {
        restore_ttl_and_tos(tunnel, &numeric_pairs)?;
    }
    Ok(declared)
}

fn restore_ttl_and_tos(tunnel: &mut TunnelSpec, numeric_pairs: &[&String]) -> Result<()> {
    for (name, text) in numeric_pairs.iter().filter_map(|pair| pair.split_once('=')) {
        let number = text.parse::<u8>().or_fail_with(|| UNREADABLE_OPTIONS.into())?;
        if name == "ttl" {
            tunnel.ttl = Some(number);
        } else {
            tunnel.tos = Some(number);
        }
    }
    Ok(())
}
