//! Tells the settings that a project's hooks have given a link from those that commands have. A hook
//! owns only what it has set. Guards record their setter; any other option is a hook's if it has
//! the value in that hook's words.

use std::mem::take;

use super::conflicts::HookAttachRequest;
use super::project::LockedProjectHooks;
use netpipe_attach::attach::decision::AttachDecisionInputs;
use netpipe_attach::attach::named_options::keep_unnamed_options;
use netpipe_attach::record_update;
use netpipe_base::{Error, Result, command};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::{Guard, GuardSetter};
use netpipe_spec::{AddressSpec, AttachLinkArgs, AttachLinkOptions, AttachRequest, PortIndex};

impl LockedProjectHooks {
    /// Returns the request with those options and addresses of `record` that it omits, and that
    /// the `replaced` hooks have not set.
    pub fn merge_settings_not_set_by_hooks(
        &self,
        hook_attach_request: &HookAttachRequest,
        record: &AttachmentRecord,
        replaced: &[AttachLinkArgs],
    ) -> Result<AttachRequest> {
        let mut request = hook_attach_request.request.clone();
        let networks = self.ctx.registry()?.list_decodable_networks()?;
        let facts = AttachDecisionInputs::read(&self.ctx, &request, record, &networks);
        let mut kept = keep_unnamed_options(&request, record, &facts);
        if !request.no_service {
            kept.config.services = record.service_names();
        }

        let unset = AttachLinkOptions::default();
        macro_rules! keep_unless {
            (|$field:ident, $named:ident| $is_from_hook:expr; $($name:ident)*) => {$(
                let $field = &kept.config.$name;
                let is_from_hook = replaced.iter().any(|args| {
                    let $named = &args.options.$name;
                    $is_from_hook
                });
                if request.config.$name == unset.$name && !is_from_hook {
                    request.config.$name = take(&mut kept.config.$name);
                }
            )*};
        }
        keep_unless!(|value, named| value == named; mtu);
        keep_unless!(|list, named| list.len() == named.len() && is_subset(list, named); aliases sysctls services);

        // Another hook may have taken some of the ports for its own link.
        let mut attachments = self.list_attachments()?;
        attachments.retain(|other| other.owner != record.owner);
        let taken: PortIndex = attachments.iter().flat_map(|other| &other.publish).collect();
        keep_unless!(|list, named| {
            is_subset(list, named) && named.iter().all(|port| list.contains(port) || taken.conflicts_with(port))
        }; publish);

        // The other settings make no sense on another link.
        let keeps_kind = request.link.kind.is_none_or(|kind| kind == record.kind);
        if !keeps_kind || !hook_attach_request.shares_segment(record) {
            return Ok(request);
        }
        keep_unless!(|value, named| value == named; mac host_ifname mode host_shim no_announce no_firewall);
        keep_unless!(|list, named| is_subset(list, named); source_macs);
        // An exemption from port security is no guard, so it has no recorded setter.
        if !request.port_security {
            kept.config.no_port_security = record.port_security == Some(false);
            keep_unless!(|value, named| value == named; no_port_security);
        }
        if request.wants_lease() {
            keep_unless!(|value, named| value == named; dhcp_client_id dhcp_hostname dhcp_timeout);
        }

        // Each of these options, like a lease, brings values for the others, and perhaps a route.
        let replaced_addresses = || replaced.iter().flat_map(|args| &args.addresses);
        let names_gateway = replaced.iter().any(|args| has_default_route_option(&args.options))
            || has_default_route_option(&request.config)
            || replaced_addresses().chain(&request.addresses).any(may_address_spec_provide_gateway);
        if names_gateway {
            kept.config.routes.retain(|route| {
                let mut gateways = record.gateways.iter();
                gateways.all(|gateway| route.destination != (*gateway).into())
            });
        } else {
            request.config.gateways = take(&mut kept.config.gateways);
            request.config.default_route = kept.default_route;
            request.config.metric = kept.metric;
        }
        keep_unless!(|list, named| is_subset(list, named) && is_subset(named, &record.routes); routes);

        let mut added = Vec::from_iter(kept.static_addresses().map(|address| address.ip));
        added.retain(|ip| {
            let mut named = replaced_addresses().chain(&request.addresses);
            !named
                .any(|spec| matches!(spec, AddressSpec::Static(named) if named.ip.ip() == ip.ip()))
        });
        for ip in added {
            request.addresses.retain(|spec| *spec != AddressSpec::None);
            request.addresses.push(AddressSpec::Static(ip.into()));
        }
        Ok(request)
    }

    /// Records the project as the setter of the guards that have none, and that the `replaced` hooks
    /// name with their current value.
    pub fn adopt_guards_of_hooks(
        &self,
        record: &AttachmentRecord,
        replaced: &[AttachLinkArgs],
    ) -> Result<()> {
        let mut setters = record.guard_setters.clone();
        for options in replaced.iter().map(|args| &args.options) {
            for (guard, is_named) in [
                (Guard::In, options.inbound.is_some() && options.inbound == record.inbound),
                (Guard::Out, options.outbound.is_some() && options.outbound == record.outbound),
                (Guard::PortSecurity, options.port_security && record.has_port_security()),
            ] {
                if is_named {
                    setters.record_who_set_guard(guard, &self.ctx.origin.guard_setter(), false);
                }
            }
        }

        if setters != record.guard_setters {
            record_update::update_attachment_record_only(&self.ctx, &record.owner, |stored| {
                stored.guard_setters.clone_from(&setters);
            })?;
        }
        Ok(())
    }

    /// Returns whether a command or a file has set this guard. Labels set theirs again on a new link.
    pub fn is_guard_of_others(&self, record: &AttachmentRecord, guard: Guard) -> bool {
        record.guard_setters.get(guard).is_some_and(|setter| {
            *setter != GuardSetter::Engine && *setter != self.ctx.origin.guard_setter()
        })
    }

    pub fn find_guard_of_others(&self, record: &AttachmentRecord) -> Option<Guard> {
        [Guard::In, Guard::Out, Guard::PortSecurity, Guard::Limit]
            .into_iter()
            .find(|guard| self.is_guard_of_others(record, *guard))
    }

    /// Refuses to detach a link in the middle of a run if it has a guard of others, because a later
    /// hook may create the link again, without that guard.
    pub fn reject_losing_guard(&self, record: &AttachmentRecord) -> Result<()> {
        let Some(guard) = self.find_guard_of_others(record) else {
            return Ok(());
        };
        let (target, ifname) = (&record.owner.target, &record.owner.ifname);
        Err(Error::conflict(format!(
            "the hook would remove `{ifname}` of `{target}`, and with it {guard}, which no hook has set"
        ))
        .with_hint(format!("if that is right: {}", command!("netpipe detach", target, ifname))))
    }
}

fn is_subset<T: PartialEq>(items: &[T], others: &[T]) -> bool {
    items.iter().all(|item| others.contains(item))
}

fn has_default_route_option(options: &AttachLinkOptions) -> bool {
    !options.gateways.is_empty()
        || options.default_route
        || options.take_default_route
        || options.metric.is_some()
}

fn may_address_spec_provide_gateway(address: &AddressSpec) -> bool {
    match address {
        AddressSpec::Static(address) => address.gateway.is_some(),
        AddressSpec::Auto | AddressSpec::None => false,
        _ => true,
    }
}
