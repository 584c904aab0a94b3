//! Support for changing a Compose provider service: parses its recorded options, and frees the
//! attachments of its removed containers.

use clap::Parser;

use super::options::ProviderOptions;
use netpipe_attach::change::recover;
use netpipe_attach::network_change;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_context::targets::target_state;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::{DeclaredNetworkResources, NetworkName};
use netpipe_tenants::compose_provider::OptionParserAndNetworkUpdater;

/// The callbacks with which `compose_provider` parses recorded options and changes a network.
pub struct ClapOptionParserAndNetworkUpdater;

#[derive(Parser)]
#[command(no_binary_name = true)]
struct RecordedOptions {
    #[command(flatten)]
    options: ProviderOptions,
}

impl OptionParserAndNetworkUpdater for ClapOptionParserAndNetworkUpdater {
    fn parse_options(&self, option_pairs: &[String]) -> Result<DeclaredNetworkResources> {
        let message = "cannot read the service's recorded options";
        // `ttl` and `tos` are recorded as the kernel's numeric values, some of which the option
        // parsers reject.
        let (numeric_pairs, other_pairs): (Vec<_>, Vec<_>) = option_pairs
            .iter()
            .partition(|pair| pair.starts_with("ttl=") || pair.starts_with("tos="));
        let parsed =
            RecordedOptions::try_parse_from(other_pairs.iter().map(|pair| format!("--{pair}")));
        let parsed = parsed.map_err(|error| {
            Error::failed(format!("{message}: {}", error.kind()))
                .with_hint("run `docker compose down` first")
        })?;

        let mut declared = parsed.options.to_validated_request()?;
        if let Some(tunnel) = &mut declared.tunnel {
            for (name, number) in numeric_pairs.iter().filter_map(|pair| pair.split_once('=')) {
                let field = if name == "ttl" {
                    &mut tunnel.ttl
                } else {
                    &mut tunnel.tos
                };
                *field = number.parse::<u8>().or_fail_with(|| message.into())?;
            }
        }
        Ok(declared)
    }

    fn change_network(
        &self,
        ctx: &Context,
        name: &NetworkName,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<()> {
        network_change::update_network_and_members(ctx, name, before, after, &[])
    }
}

/// Releases the attachments that removed containers left on a service's bridge and network. Skips
/// the attachments of other Compose projects. Without this call, the agent would keep them for a
/// while, in case the containers are recreated.
pub(super) fn free_attachments_of_deleted_containers(
    ctx: &Context,
    service: &ComposeServiceRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let mut attachments = Vec::new();
    if let Some(claim) = &service.bridge {
        attachments.extend(registry.attachments_on_link(&claim.name)?);
    }
    if let Some(claim) = &service.network {
        attachments.extend(registry.find_attachments(&[AttachmentFilter::Network(&claim.name)])?);
    }

    for attachment in attachments {
        let is_in_other_project = attachment
            .compose_project_and_service()
            .is_some_and(|(project, _)| project != service.project.as_str());
        if is_in_other_project {
            continue;
        }
        let Some(locked) = target_state::query_and_lock_attachment(ctx, &attachment)? else {
            continue;
        };
        if target_state::may_reclaim_addresses_and_ports(ctx, &locked.record, &locked.target_state)?
        {
            recover::remove_orphaned_attachment(ctx, &locked.record)?;
        }
    }
    Ok(())
}
