//! The inputs of `decision` besides the request and the record, and how they are read.

use super::managed_network;
use crate::link::nic;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::mtu::find_default_attachment_mtu;
use netpipe_plan::mtu::{DEFAULT_MTU, MtuLimits};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::guard::GuardSetter;
use netpipe_spec::{AccessLists, AttachRequest, LinkKind, NetworkSpec};

/// How far a request may change an existing attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachmentChangeMode {
    /// Adds addresses, and sets access lists and services. Refuses any other difference.
    Extend,
    /// Also gives each named option its value. Refuses a request for another link.
    Set,
    /// Like `Set`, but a request for another link replaces the attachment.
    Move,
    /// Also resets the omitted options, as `apply --prune` does.
    Prune,
    /// Also resets the omitted options, as `--exact` does. The shaping stays, because a command
    /// cannot name it.
    Exact,
}

impl AttachmentChangeMode {
    /// Returns the mode of a request without `--exact`.
    pub fn for_request_without_exact_flag(ctx: &Context, request: &AttachRequest) -> Self {
        if request.replace {
            Self::Move
        } else if request.is_from_pipework || ctx.origin.is_from_engine() {
            // Both promise a new interface, so an existing one with other settings is not theirs.
            Self::Extend
        } else {
            Self::Set
        }
    }

    pub fn resets_omitted_options(self) -> bool {
        matches!(self, Self::Prune | Self::Exact)
    }
}

#[derive(Debug, Default)]
pub struct AttachDecisionInputs<'n> {
    pub networks: &'n NamedNetworkSpecs,
    pub requester: GuardSetter,
    /// The access lists that the container's labels give to this attachment.
    pub label_lists: AccessLists,
    pub network_requires_port_security: bool,
    /// The MTU that the attachment would have without `--mtu`, if that matters and is known.
    pub default_mtu: Option<u32>,
    pub is_link_missing: bool,
    /// How the kernel differs from the record, as far as the caller has looked.
    pub drift: Vec<String>,
}

impl<'n> AttachDecisionInputs<'n> {
    /// Reads the facts that do not depend on the target's namespace or labels.
    pub fn read(
        ctx: &Context,
        request: &AttachRequest,
        record: &AttachmentRecord,
        networks: &'n NamedNetworkSpecs,
    ) -> Self {
        let mut facts = Self { networks, requester: ctx.origin.guard_setter(), ..Self::default() };
        facts.network_requires_port_security = managed_network::requires_port_security(
            ctx,
            record,
            facts.find_network(record),
            networks.iter().map(|(_, spec)| spec),
        );
        if request.mtu.is_none() {
            // A link that cannot be looked up is reported when the attachment is changed or repaired.
            facts.default_mtu = find_default_mtu(ctx, record).ok();
        }
        facts
    }

    pub fn find_network(&self, record: &AttachmentRecord) -> Option<&'n NetworkSpec> {
        let mut networks = self.networks.iter();
        let (_, spec) = networks.find(|(name, _)| Some(name) == record.network.as_ref())?;
        Some(spec)
    }

    pub(super) fn strip_network_defaults(&self, record: &AttachmentRecord) -> AttachmentRecord {
        managed_network::strip_network_defaults(
            record,
            self.find_network(record),
            self.network_requires_port_security,
        )
    }
}

/// Returns the MTU that an attachment would have without `--mtu`: its current MTU, unless the user
/// chose that MTU.
pub(super) fn find_default_mtu(ctx: &Context, record: &AttachmentRecord) -> Result<u32> {
    if !may_have_user_chosen_mtu(record) {
        return Ok(record.mtu);
    }
    let without_own_mtu = AttachmentRecord { own_mtu: Some(false), ..record.clone() };
    if let Some(mtu) = record.last_inherited_network_mtu()
        && without_own_mtu.follows_network_mtu()
    {
        return Ok(mtu);
    }
    // The default depends on the kind of link. A moved NIC returns to its original MTU, a veth pair
    // between containers to the standard one, and a bridge port follows its bridge.
    if let Some(original_nic) = &record.original_nic_state {
        return Ok(original_nic.mtu);
    }
    if record.kind == LinkKind::Veth {
        return Ok(DEFAULT_MTU);
    }
    if record.kind.is_kind_with_veth_end_on_host() {
        return find_default_mtu_on_bridge(ctx, record);
    }

    // Any other link gets what a new one would get from its attach point, such as the parent NIC.
    let attach_point =
        nic::resolve_recorded_attach_point(ctx, &mut ctx.open_host_netlink()?, record)?;
    Ok(MtuLimits::from_attach_point(&attach_point).default_mtus().link)
}

fn may_have_user_chosen_mtu(record: &AttachmentRecord) -> bool {
    if let Some(is_user_chosen) = record.own_mtu {
        return is_user_chosen;
    }

    // An adopted record does not say whether the user chose the MTU, so guess from the value.
    let was_lowered_by_tunnel = record.asked_mtu.is_some();
    record.mtu != DEFAULT_MTU && !was_lowered_by_tunnel
}

fn find_default_mtu_on_bridge(ctx: &Context, record: &AttachmentRecord) -> Result<u32> {
    let default_mtu = find_default_attachment_mtu(ctx, &record.link)?.unwrap_or(record.mtu);
    if record.own_mtu.is_none() && default_mtu != record.mtu {
        // An adopted record does not say whether its MTU was explicit. If a neighbour has the same
        // MTU, assume that it was inherited.
        let neighbours = ctx.registry()?.attachments_on_link(&record.link)?;
        if neighbours
            .iter()
            .any(|neighbour| neighbour.owner != record.owner && neighbour.mtu == record.mtu)
        {
            return Ok(record.mtu);
        }
    }
    Ok(default_mtu)
}
