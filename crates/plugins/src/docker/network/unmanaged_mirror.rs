//! The driver's side of a mirror whose network has no tenant or NAT.
//!
//! Docker cannot change a network, so it knows only the subnets. Each container gets the link and the
//! default route that the network has at its start, as with `attach`, and never `docker_gwbridge`.

use super::{CreateNetworkRequest, DockerIpamData};
use crate::docker::options::DockerNetworkOptions;
use crate::docker::records;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_spec::{LinkArg, NetworkSpec};
use netpipe_tenants::ipam;

/// Records the mirror. Its link is neither created nor checked, because this host may never have a
/// container in the network.
pub(super) fn create(
    ctx: &Context,
    request: &CreateNetworkRequest,
    mut options: DockerNetworkOptions,
) -> Result<()> {
    let LinkArg::Network(name) = options.link.take().unwrap_or_default().parse()? else {
        return Err(Error::usage("a mirror needs the option `network`"));
    };
    options.args = DockerNetworkRecord::attach_args_for_unmanaged_mirror(&name);

    let subnets = request.subnets().filter_map(DockerIpamData::pool_subnet);
    let mut mirror = DockerNetworkRecord {
        subnets: subnets.collect(),
        ..request.build_base_record(ctx, options)
    };
    follow_network(ctx, &mut mirror)?;
    records::write_network_record(ctx, &mirror)
}

/// Updates a mirror's way out from its network, and returns that network. Returns `None` for any
/// other Docker network, and leaves it alone.
pub(in crate::docker) fn follow_network(
    ctx: &Context,
    docker: &mut DockerNetworkRecord,
) -> Result<Option<NetworkSpec>> {
    let Some(name) = docker.mirrored_unmanaged_network_name() else {
        return Ok(None);
    };

    let spec = ipam::get_network_spec_or_fail(ctx, &name)?;
    docker.internal = spec.internal || !spec.gives_default_route();
    docker.gateways.clone_from(&spec.gateways);
    Ok(Some(spec))
}
